"""Loads what a node needs from disk before it starts: its keys, state and TLS certificate."""

import logging
import ssl

import msgspec

from pxd import identity
from pxd.admin.operations.access_files import (
    read_api_keys,
    read_bans,
    read_model_settings,
    write_model_settings,
)
from pxd.admin.operations.key_change import KeyChange, has_been_alone
from pxd.cluster.api_keys import ApiKeyTable
from pxd.cluster.bans import BanTable
from pxd.cluster.model_choice import ModelChoice, list_changed_pins
from pxd.cluster.model_settings import SettingsTable
from pxd.p2p.transport.noise import peer_id_of
from pxd.settings import Settings, StartupError
from pxd.store.importers.old_layout import note_old_models

log = logging.getLogger(__name__)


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
    save_error: str = ""
    """Why `state` could not be stored; empty if it was."""


def load_identity(settings: Settings) -> StoredIdentity:
    """Read the data directory and increment the incarnation, which counts starts.

    This writes to the directory: missing keys, a ticket's key, and the new incarnation.
    Raises `IdentityError`.
    """
    try:
        return _load_identity(settings)
    except OSError as error:
        reason = identity.explain_unusable_dir(settings.data_dir, error)
        raise identity.IdentityError(reason) from error


def regenerate_identity(settings: Settings) -> StoredIdentity:
    """Replace the node key with a new one, keeping the cluster key and all other state."""
    old_peer_id = peer_id_of(identity.load_or_create_node_key(settings.files.node_key))
    settings.files.node_key.unlink()
    new_identity = load_identity(settings)
    log.warning(
        "another machine runs with this one's identity %s, because the data directory of one is a "
        "copy of the other's. From now on this machine is %s, in the same cluster",
        old_peer_id,
        peer_id_of(new_identity.node_seed),
    )
    return new_identity


def _load_identity(settings: Settings) -> StoredIdentity:
    files = settings.files
    ticket = identity.Ticket.parse(settings.join) if settings.join else None
    alone = has_been_alone(files)
    is_new_seed = not files.node_key.exists()
    seed = identity.load_or_create_node_key(files.node_key)
    key_change = KeyChange(files, ticket, alone=alone)
    key_change.apply(peer_id_of(seed))
    bans = read_bans(files.bans)
    api_keys = read_api_keys(files.api_keys)
    state = identity.read_state(files.state)
    state = msgspec.structs.replace(state, incarnation=state.incarnation + 1)
    if key_change.is_leaving:
        state = msgspec.structs.replace(state, preferred=None, last_used=(0, ""))
    model_settings = read_model_settings(files.model_settings)
    if state.models and not model_settings.pins and not key_change.drops_state:
        counter, _author, names, _outgoing = state.models
        pins = list_changed_pins((), ModelChoice(names), counter)
        model_settings = model_settings.merge(SettingsTable(pins=pins))
    if ticket and alone:
        # This node is joining its first cluster, whose settings and pins must win over its own.
        model_settings = model_settings.with_pre_join_stamps()
    # Failing to store the keys is fatal. The state is not: other members know its counters.
    save_error = ""
    try:
        if model_settings.all_entries:
            write_model_settings(files.model_settings, model_settings)
        note_old_models(files)
        state = msgspec.structs.replace(state, models=None)  # The settings have these pins now.
        identity.write_state(files.state, state)
    except OSError as error:
        save_error = error.strerror or str(error)
        log.error("cannot write to %s: %s", settings.data_dir, save_error)
    addresses = ticket.addresses if ticket else ()
    return StoredIdentity(
        node_seed=seed,
        new_seed=is_new_seed,
        ring=key_change.ring,
        bans=bans,
        api_keys=api_keys,
        model_settings=model_settings,
        state=state,
        join=addresses,
        save_error=save_error,
    )


def load_tls_context(settings: Settings) -> ssl.SSLContext | None:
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
