"""Reads a node's identity from disk and divides its memory, before the node starts."""

import logging
import math
import ssl
from collections.abc import Sequence

import msgspec

from pxd import hardware, identity
from pxd.cluster.api_keys import ApiKeyTable
from pxd.cluster.bans import BanTable
from pxd.cluster.model_settings import SettingsTable
from pxd.cluster.records import Device
from pxd.p2p.address.address_book import has_met_others
from pxd.p2p.transport.noise import peer_id_of
from pxd.serving.operations.access_control import (
    read_api_keys,
    read_bans,
    read_model_settings,
    write_model_settings,
)
from pxd.settings import Settings, StartupError

log = logging.getLogger("pxd.node")

DAEMON_BYTES = 112 << 20
"""What the daemon and the page's Markdown renderer take; `scripts/memory_limit.py` shows it."""
MAX_CPU_BESIDE_GPU = 4 << 30
GPU_MARGIN = 256 << 20
"""What a GPU does not offer of its free memory: for kernels that are loaded when they are first
used, and for a desktop's windows."""


class StoredIdentity(msgspec.Struct, frozen=True):
    """What identifies this node across restarts. `new_seed` means that no earlier incarnation had
    it. `unsaved` says why `state` could not be stored; empty if it was."""

    node_seed: bytes
    new_seed: bool
    ring: identity.Keyring
    bans: BanTable
    api_keys: ApiKeyTable
    model_settings: SettingsTable
    state: identity.NodeState
    join: tuple[str, ...]
    unsaved: str = ""


def with_offers(settings: Settings, devices: Sequence[Device]) -> tuple[Device, ...]:
    """Give each device its offer. `--memory` limits their sum. It goes to GPUs first, in proportion
    to their sizes. CPU devices share the rest, and the host's memory. Beside an integrated GPU
    that only llama.cpp can use, they keep enough for small models in safetensors.

    A CPU that gets nothing is left out. Raises `StartupError` if it was asked for.
    """
    gpus = [device for device in devices if device.has_own_memory]
    others = devices[len(gpus) :]
    limit = math.inf if settings.memory is None else settings.memory * (1 << 30)
    sizes = [memory_offer(settings, device) for device in gpus]
    offers = [int(size * min(1, limit / max(1, sum(sizes)))) for size in sizes]
    if others and limit > sum(sizes):
        rest = min(memory_offer(settings, others[0]), limit - sum(sizes))
        is_gguf_gpu = others[0].kind != "cpu" and not others[0].runs(gguf=False)
        if len(others) > 1 and (is_gguf_gpu or others[0].carve_out):
            offers.append(int(max(rest * 3 / 4, rest - MAX_CPU_BESIDE_GPU)))
            rest, others = rest - offers[-1], others[1:]
        offers += [int(rest) // len(others)] * len(others)
    elif others and settings.devices != "auto":
        raise StartupError(
            f"--memory {settings.memory:g} leaves nothing for the CPU, as the GPUs have "
            f"{sum(sizes) / (1 << 30):.1f} GiB; raise it, or leave cpu out of --devices"
        )
    return tuple(
        msgspec.structs.replace(device, offer=offer, uuid="", free=None)
        for device, offer in zip(devices, offers, strict=False)
    )


def memory_offer(settings: Settings, device: Device) -> int:
    """What a device may offer. A GPU with memory of its own offers what is free, and an integrated
    one adds its carve-out to the host's offer. `with_offers` applies `--memory` to both."""
    if device.has_own_memory:
        return _gpu_offer(device, device.memory)
    total, available = hardware.memory_total(), hardware.memory_available()
    offer = hardware.memory_offer(total, available, settings.memory)
    limit = device.memory_limit
    if device.carve_out:
        return min(offer + device.carve_out, _gpu_offer(device, limit))
    if not limit or offer <= limit:
        return offer
    if device.kind == "metal":
        log.info(
            "macOS lets the GPU use %.1f GiB, so no more is offered to models; `sudo sysctl "
            "iogpu.wired_limit_mb=…` raises that until the next reboot",
            limit / (1 << 30),
        )
    return limit


def _gpu_offer(gpu: Device, total: int) -> int:
    free = gpu.free
    if free is None:  # llama.cpp cannot use this GPU.
        free = hardware.gpu_memory_free(gpu.uuid, total)
    return max(free - GPU_MARGIN, int(hardware.MIN_MEMORY_SHARE * total))


def identify(settings: Settings) -> StoredIdentity:
    """Read the data directory and begin a new incarnation. Raises `IdentityError`."""
    try:
        return _identify(settings)
    except OSError as error:
        why = error.strerror or error
        raise identity.IdentityError(
            f"cannot store this node's identity in {settings.data_dir}: {why}; free some space, "
            "or choose another directory with --data-dir DIR"
        ) from error


def identify_anew(settings: Settings) -> StoredIdentity:
    """Become another node of the same cluster, with the same settings and choices."""
    copied = peer_id_of(identity.node_key(settings.files.node_key))
    settings.files.node_key.unlink()
    who = identify(settings)
    log.warning(
        "another machine runs with this node's identity %s, because the data directory of one is a "
        "copy of the other's. From now on this node is %s, in the same cluster",
        copied,
        peer_id_of(who.node_seed),
    )
    return who


def _identify(settings: Settings) -> StoredIdentity:
    files = settings.files
    ticket = identity.Ticket.parse(settings.join) if settings.join else None
    alone = not has_met_others(files.peers)
    ring = identity.read_keyring(files.cluster_key, ticket, alone=alone)
    bans, api_keys = read_bans(files.bans), read_api_keys(files.api_keys)
    state = identity.read_state(files.state)
    state = msgspec.structs.replace(state, incarnation=state.incarnation + 1)
    table = read_model_settings(files.model_settings)
    if ticket and alone:
        table = table.as_newcomer()
    if ticket and alone and state.models:
        # What was chosen on a machine alone must not replace what the cluster serves.
        state = msgspec.structs.replace(state, models=(0, *state.models[1:]))
    # Without keys there can be no node. Lost counters can be learned from other members.
    new_seed = not files.node_key.exists()
    seed, unsaved = identity.node_key(files.node_key), ""
    try:
        if table.all_entries:
            write_model_settings(files.model_settings, table)
        identity.write_state(files.state, state)
    except OSError as error:
        unsaved = error.strerror or str(error)
        log.error("cannot write to %s: %s", settings.data_dir, unsaved)
    addresses = ticket.addresses if ticket else ()
    return StoredIdentity(seed, new_seed, ring, bans, api_keys, table, state, addresses, unsaved)


def tls_context(settings: Settings) -> ssl.SSLContext | None:
    """What the API needs to speak TLS; None if it should not. Raises `StartupError`."""
    if settings.tls_cert is None:
        return None
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        # Without a password, it would ask at the terminal for that of an encrypted key.
        context.load_cert_chain(settings.tls_cert, settings.tls_key, password="")
    except (OSError, ValueError) as error:
        raise StartupError(
            f"cannot use the certificate {settings.tls_cert} and its key: {error}; --tls-cert and "
            "--tls-key take files in PEM format, the key without a password"
        ) from error
    return context
