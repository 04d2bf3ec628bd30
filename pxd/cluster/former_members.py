"""Remembers the machines that have gone, long after membership has dropped them.

Each node gossips its own list and merges those of all members, so a node that joins later learns of
them too. A deleted entry would come back that way. To forget a machine, its entry is therefore
replaced by a tombstone, with the state "forgotten".

Of two entries about one machine, the later incarnation (run of its daemon) wins, and then the
greater `_STATE_PRECEDENCE`. Clocks differ, so times decide nothing.
"""

import hashlib
from collections.abc import Container, Iterable, Sequence

import msgspec

from pxd.cluster.membership.member_list import listen_addresses
from pxd.cluster.records import (
    MAX_FORMER_MEMBERS,
    FormerMember,
    FormerModel,
    FormerState,
    NodeRecord,
)
from pxd.planning.model import encoder_task_from_capabilities

_STATE_PRECEDENCE: dict[FormerState, int] = {"unseen": 0, "dead": 1, "left": 2, "forgotten": 3}


def make_former_member(
    record: NodeRecord, state: FormerState, incarnation: int, at: float
) -> FormerMember:
    """Build the entry for a node that has gone, from its last record. `at` is Unix time."""
    if record.departure == "uninstall":
        return FormerMember(record.id, incarnation, "forgotten", at)
    device = record.devices[0] if record.devices else None
    device_label = f"{device.kind}: {device.name}".removesuffix(": ")[:64] if device else ""
    models = (
        FormerModel(model.name, model.is_whole, encoder_task_from_capabilities(model.capabilities))
        for model in record.models
        if model.layer_ranges
    )
    return FormerMember(
        id=record.id,
        incarnation=incarnation,
        state=state,
        ended_at=at,
        name=record.name,
        device=device_label,
        offered_bytes=record.memory,
        machine=_machine_digest(record),
        models=tuple(models),
        devices=record.devices,
        memory_setting_bytes=record.memory_setting_bytes,
        max_layers=record.max_layers,
    )


def make_tombstone(member: FormerMember, now: float) -> FormerMember:
    """Return the tombstone that hides a former member on all nodes."""
    return FormerMember(member.id, member.incarnation, "forgotten", now)


def merge(
    known: Iterable[FormerMember], live: Sequence[NodeRecord], banned: Container[str], now: float
) -> tuple[FormerMember, ...]:
    """Return one entry per former member. Of equal entries in `known`, the first wins.

    `live` are the current members' records and `banned` are peer ids; neither get an entry. `now`
    is Unix time. At most `MAX_FORMER_MEMBERS` machines are kept, and as many tombstones.
    """
    live_ids = {record.id for record in live}
    merged: dict[str, FormerMember] = {}
    for entry in known:
        if entry.id in live_ids or entry.id in banned:
            continue
        current = merged.get(entry.id)
        if current is None or _precedence(entry) > _precedence(current):
            # Another node's clock may be ahead.
            merged[entry.id] = msgspec.structs.replace(entry, ended_at=min(entry.ended_at, now))
    if not merged:
        return ()
    # A member with the same name and addresses is the same machine under a new identity.
    live_machines = {_machine_digest(record) for record in live} - {""}
    entries = [
        make_tombstone(entry, now) if entry.machine in live_machines else entry
        for entry in merged.values()
    ]
    # The front of the list is evicted: machines that left on purpose, then the oldest.
    entries.sort(key=lambda entry: (entry.state != "left", entry.ended_at, entry.id))
    machines = [entry for entry in entries if entry.state != "forgotten"][-MAX_FORMER_MEMBERS:]
    tombstones = [entry for entry in entries if entry.state == "forgotten"][-MAX_FORMER_MEMBERS:]
    return (*machines, *tombstones)


def _precedence(member: FormerMember) -> tuple[int, int]:
    return member.incarnation, _STATE_PRECEDENCE[member.state]


def _machine_digest(record: NodeRecord) -> str:
    """Return a digest of a node's name and addresses; empty without addresses."""
    addresses = sorted(listen_addresses(record))
    # A new installation makes up new IPv6 addresses.
    addresses = [address for address in addresses if "/ip6/" not in address] or addresses
    digest = hashlib.sha256(msgspec.msgpack.encode((record.name, addresses))).hexdigest()
    return digest[:12] if addresses else ""
