"""Reads and writes the JSON files in which a node keeps bans, API keys and model settings."""

from pathlib import Path
from typing import Any

import msgspec

from pxd import atomic_write, identity
from pxd.bounds import DECODE_ERRORS
from pxd.cluster.api_keys import ApiKeyList, ApiKeyTable
from pxd.cluster.bans import BanList, BanTable
from pxd.cluster.model_settings import SettingsTable
from pxd.cluster.variant_migration import migrate_variants
from pxd.identity import IdentityError


def read_bans(path: Path) -> BanTable:
    """Read the stored bans. Raises `IdentityError` if damaged, rather than let banned nodes in."""
    return BanTable(_read_json(path, BanList, default=(), contents="which machines are banned"))


def write_bans(path: Path, bans: BanTable) -> None:
    atomic_write.write_atomically(path, msgspec.json.format(msgspec.json.encode(bans.entries)))


def read_api_keys(path: Path) -> ApiKeyTable:
    """Read the stored API keys. Raises `IdentityError` if damaged, rather than forget that some
    were revoked."""
    return ApiKeyTable().merge(
        _read_json(path, ApiKeyList, default=(), contents="which API keys are valid")
    )


def write_api_keys(path: Path, keys: ApiKeyTable) -> None:
    atomic_write.write_atomically(path, msgspec.json.format(msgspec.json.encode(keys.entries)))


def read_model_settings(path: Path) -> SettingsTable:
    """Read the stored model settings. Raises `IdentityError` if damaged."""
    stored = _read_json(
        path, SettingsTable, default=SettingsTable(), contents="which settings the models have"
    )
    return migrate_variants(SettingsTable().merge(stored))


def write_model_settings(path: Path, table: SettingsTable) -> None:
    atomic_write.write_atomically(path, msgspec.json.format(msgspec.json.encode(table)))


def _read_json(path: Path, schema: Any, *, default: object, contents: str) -> Any:
    """Decode a JSON file if it exists. `contents` describes it in the error message."""
    try:
        data = path.read_bytes()
        return msgspec.json.decode(data, type=schema)
    except FileNotFoundError:
        return default
    except DECODE_ERRORS as error:
        without_it = f"other machines, if there are any, then tell this one {contents}"
        raise IdentityError(identity.explain_unreadable(path, data, error, without_it)) from error
