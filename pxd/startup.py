"""Reads a node's identity from disk and divides its memory, before the node starts.

A device's *offer* is the bytes that the planner may fill with models. A *carve-out* is memory that
the firmware reserves for an integrated GPU, which the system does not count as RAM. An
*incarnation* numbers a node's starts, so that its new records replace its old ones.
"""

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
from pxd.p2p.address.address_book import has_saved_peers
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
"""Memory of the daemon and the page's Markdown renderer, measured by `scripts/memory_limit.py`."""
MAX_CPU_BESIDE_GPU = 4 << 30  # the most bytes that CPUs keep beside an integrated GPU
GPU_MARGIN = 256 << 20
"""Bytes of free GPU memory held back for lazily loaded kernels and a desktop's windows."""


class StoredIdentity(msgspec.Struct, frozen=True):
    """The keys and state that this node keeps across restarts."""

    node_seed: bytes
    new_seed: bool
    """Whether `node_seed` was generated at this start."""
    ring: identity.Keyring
    bans: BanTable
    api_keys: ApiKeyTable
    model_settings: SettingsTable
    state: identity.NodeState
    join: tuple[str, ...]
    """The multiaddrs in the ticket, if one was given."""
    unsaved: str = ""
    """Why `state` could not be stored; empty if it was."""


def with_offers(settings: Settings, devices: Sequence[Device]) -> tuple[Device, ...]:
    """Return the devices with `offer` set: the bytes that each makes available to models.

    `--memory` limits the sum of the offers. GPUs with their own memory, which must come first in
    `devices`, get their share first, in proportion to their sizes. The other devices share the rest
    of the limit, and the host's memory.

    A CPU that gets nothing is left out. Raises `StartupError` if `--devices` asked for that CPU.
    """
    gpus = [device for device in devices if device.has_own_memory]
    host_devices = devices[len(gpus) :]
    limit = math.inf if settings.memory is None else settings.memory * (1 << 30)
    sizes = [memory_offer(settings, device) for device in gpus]
    gpu_bytes = sum(sizes)
    scale = min(1, limit / max(1, gpu_bytes))
    offers = [int(size * scale) for size in sizes]
    if host_devices and limit > gpu_bytes:
        host_bytes = min(memory_offer(settings, host_devices[0]), limit - gpu_bytes)
        offers += _split_host_memory(host_bytes, host_devices)
    elif host_devices and settings.devices != "auto":
        raise StartupError(
            f"--memory {settings.memory:g} leaves nothing for the CPU, as the GPUs have "
            f"{gpu_bytes / (1 << 30):.1f} GiB; raise it, or leave cpu out of --devices"
        )
    # `zip` drops the devices without an offer. `uuid` and `free` only served to compute it.
    return tuple(
        msgspec.structs.replace(device, offer=offer, uuid="", free=None)
        for device, offer in zip(devices, offers, strict=False)
    )


def _split_host_memory(num_bytes: float, devices: Sequence[Device]) -> list[int]:
    """Return the offers of devices that share the host's memory, by default in equal parts.

    An integrated GPU that has a carve-out, or that only llama.cpp can use, gets most. The CPUs
    beside it keep enough for small models in safetensors.
    """
    first = devices[0]
    is_gguf_gpu = first.kind != "cpu" and not first.can_run_format(gguf=False)
    if len(devices) > 1 and (is_gguf_gpu or first.carve_out):
        # The CPUs keep a quarter, up to `MAX_CPU_BESIDE_GPU`.
        gpu_offer = int(max(num_bytes * 3 / 4, num_bytes - MAX_CPU_BESIDE_GPU))
        num_cpus = len(devices) - 1
        cpu_offer = int(num_bytes - gpu_offer) // num_cpus
        return [gpu_offer] + [cpu_offer] * num_cpus
    return [int(num_bytes) // len(devices)] * len(devices)


def memory_offer(settings: Settings, device: Device) -> int:
    """Return the bytes that a device may offer to models.

    A GPU with memory of its own offers what is free, and an integrated one adds its carve-out to
    the host's offer. `with_offers` applies `--memory` to both.
    """
    if device.has_own_memory:
        return _gpu_offer(device, device.memory)
    total = hardware.memory_total()
    available = hardware.memory_available()
    offer = hardware.memory_offer(total, available, settings.memory)
    limit = device.memory_limit  # what a GPU may use of shared memory; 0 for no limit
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
    """Return a GPU's free bytes less a margin, but at least a minimum share of `total`."""
    free = gpu.free
    if free is None:  # llama.cpp cannot use this GPU.
        free = hardware.gpu_memory_free(gpu.uuid, total)
    return max(free - GPU_MARGIN, int(hardware.MIN_MEMORY_SHARE * total))


def identify(settings: Settings) -> StoredIdentity:
    """Read the data directory and begin a new incarnation. Raises `IdentityError`.

    This writes to the directory: missing keys, a ticket's key, and the new incarnation.
    """
    try:
        return _identify(settings)
    except OSError as error:
        reason = error.strerror or error
        raise identity.IdentityError(
            f"cannot store this node's identity in {settings.data_dir}: {reason}; free some space, "
            "or choose another directory with --data-dir DIR"
        ) from error


def identify_anew(settings: Settings) -> StoredIdentity:
    """Become another node of the same cluster, with the same settings and choices."""
    old_peer_id = peer_id_of(identity.node_key(settings.files.node_key))
    settings.files.node_key.unlink()
    new_identity = identify(settings)
    log.warning(
        "another machine runs with this node's identity %s, because the data directory of one is a "
        "copy of the other's. From now on this node is %s, in the same cluster",
        old_peer_id,
        peer_id_of(new_identity.node_seed),
    )
    return new_identity


def _identify(settings: Settings) -> StoredIdentity:
    files = settings.files
    ticket = identity.Ticket.parse(settings.join) if settings.join else None
    alone = not has_saved_peers(files.peers)
    ring = identity.read_keyring(files.cluster_key, ticket, alone=alone)
    bans = read_bans(files.bans)
    api_keys = read_api_keys(files.api_keys)
    state = identity.read_state(files.state)
    state = msgspec.structs.replace(state, incarnation=state.incarnation + 1)
    model_settings = read_model_settings(files.model_settings)
    if ticket and alone:
        model_settings = model_settings.with_pre_join_stamps()
    if ticket and alone and state.models:
        # What was chosen on a machine alone must not replace what the cluster serves.
        # Stamp 0 marks the choice as the oldest.
        state = msgspec.structs.replace(state, models=(0, *state.models[1:]))
    # Without keys there can be no node. Lost counters can be learned from other members.
    is_new_seed = not files.node_key.exists()
    seed = identity.node_key(files.node_key)
    save_error = ""
    try:
        if model_settings.all_entries:
            write_model_settings(files.model_settings, model_settings)
        identity.write_state(files.state, state)
    except OSError as error:
        save_error = error.strerror or str(error)
        log.error("cannot write to %s: %s", settings.data_dir, save_error)
    addresses = ticket.addresses if ticket else ()
    return StoredIdentity(
        node_seed=seed,
        new_seed=is_new_seed,
        ring=ring,
        bans=bans,
        api_keys=api_keys,
        model_settings=model_settings,
        state=state,
        join=addresses,
        unsaved=save_error,
    )


def tls_context(settings: Settings) -> ssl.SSLContext | None:
    """Return the API's TLS context, or None without `--tls-cert`. Raises `StartupError`."""
    if settings.tls_cert is None:
        return None
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        # The empty password keeps OpenSSL from prompting for that of an encrypted key.
        context.load_cert_chain(settings.tls_cert, settings.tls_key, password="")
    except (OSError, ValueError) as error:
        raise StartupError(
            f"cannot use the certificate {settings.tls_cert} and its key: {error}; --tls-cert and "
            "--tls-key take files in PEM format, the key without a password"
        ) from error
    return context
