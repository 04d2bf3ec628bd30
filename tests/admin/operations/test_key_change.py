"""Replicated state stays with its cluster, however a machine gets another key."""

from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from pxd import identity
from pxd.admin.operations import access_files, key_change
from pxd.admin.usage.files import COPIES, Sheet, make_sheet_name, write_sheet
from pxd.cli.commands.node.installed_files import delete_data
from pxd.cluster.api_keys import ApiKey, ApiKeyTable
from pxd.cluster.bans import Ban, BanTable
from pxd.cluster.model_choice import ModelChoice
from pxd.cluster.model_entry import ModelEntry
from pxd.cluster.model_settings import SettingsTable
from pxd.daemon.startup import StoredIdentity, load_identity
from pxd.identity import Keyring, Ticket
from pxd.p2p.transport.noise import peer_id_of
from pxd.settings import DataFiles, Settings

OLD = Keyring.first(b"o" * 32)
NEW = Keyring.first(b"n" * 32)


def start(files: DataFiles, ring: Keyring | None = None) -> StoredIdentity:
    ticket = str(Ticket(ring.key, (), ring.cluster, ring.generation, True)) if ring else None
    return load_identity(Settings(data_dir=files.root, name="laptop", join=ticket))


def list_state(stored: StoredIdentity) -> set[str]:
    settings = stored.model_settings
    keys = (key.name for key in stored.api_keys.entries)
    return {*keys, *stored.bans.banned, *settings.choice.names, *settings.models}


@pytest.fixture
def files(tmp_path: Path) -> DataFiles:
    """The data directory of a member of the `OLD` cluster."""
    files = DataFiles(tmp_path)
    own_id = peer_id_of(start(files, OLD).node_seed)
    files.peers.write_text("[1]")
    keys = ApiKey(False, 5, b"a" * 32, "own", own_id), ApiKey(False, 6, b"b" * 32, "other", "desk")
    access_files.write_api_keys(files.api_keys, ApiKeyTable(keys))
    access_files.write_bans(files.bans, BanTable([Ban("banned", 1, True, "desk")]))
    table = SettingsTable().with_changes(10, "configured", {"system": "Obey."}, {})
    table = table.with_choice(11, ModelChoice(("pinned",)))
    table = table.with_entry(ModelEntry(stamp=12, name="pulled", current="abc"))
    access_files.write_model_settings(files.model_settings, table)
    return files


@pytest.mark.parametrize("way", ["ticket", "start-first", "copied-key", "after-update"])
def test_switching_cluster_drops_replicated_state_except_pulled_models(
    files: DataFiles, way: str, caplog: pytest.LogCaptureFixture
) -> None:
    files.cluster_key.unlink()
    if way == "start-first":
        assert not list_state(start(files))
    elif way == "copied-key":
        identity.write_keyring(files.cluster_key, NEW)
    elif way == "after-update":
        files.state_origin.unlink()
        identity.write_state(files.state, identity.NodeState(models=(1, "desk", ("pinned",), ())))
    assert not list_state(start(files, None if way == "copied-key" else NEW))

    restarted = start(files)
    assert restarted.ring == NEW
    assert not list_state(restarted)
    assert restarted.model_settings.revision_of("pulled") == "abc"
    assert "2 API keys, 1 ban, 1 pin and 1 model setting" in caplog.text
    [backup] = map(DataFiles, files.dropped_state.iterdir())
    assert "Obey." in backup.model_settings.read_text()
    assert len(access_files.read_api_keys(backup.api_keys).entries) == 2


def test_usage_stays_behind_in_the_backup_and_goes_with_an_uninstall(files: DataFiles) -> None:
    name = make_sheet_name("2027-01-05")
    write_sheet(files.usage, name, Sheet(rows=()))
    files.cluster_key.unlink()
    start(files, NEW)
    assert not files.usage.exists()
    [backup] = map(DataFiles, files.dropped_state.iterdir())
    assert (backup.usage / name).exists()
    write_sheet(files.usage, name, Sheet(rows=()))
    delete_data(files.root)
    assert not files.root.exists()


@pytest.mark.parametrize("way", ["same-key", "update", "always-alone"])
def test_state_is_kept_if_cluster_is_unchanged_or_node_was_always_alone(
    files: DataFiles, way: str
) -> None:
    if way == "update":
        files.state_origin.unlink()
    else:
        files.cluster_key.unlink()
    if way == "always-alone":
        files.peers.unlink()
    stored = start(files, NEW if way == "always-alone" else OLD)
    assert list_state(stored) == {"own", "other", "banned", "pinned", "configured"}


def test_first_join_backs_up_the_settings_once(
    files: DataFiles, caplog: pytest.LogCaptureFixture
) -> None:
    files.peers.unlink()
    start(files, NEW)
    start(files, NEW)  # The cluster was not reached.
    assert "has 1 pin and 1 model setting of its own" in caplog.text
    [backup] = map(DataFiles, files.dropped_state.iterdir())
    assert "Obey." in backup.model_settings.read_text()


def test_missed_rotation_drops_state_even_if_key_file_was_deleted(files: DataFiles) -> None:
    files.cluster_key.unlink()
    assert list_state(start(files, OLD.rotated(b"r" * 32, 0.0))) == {"own"}


def test_missed_rotation_drops_state_even_if_new_key_file_was_copied_in(files: DataFiles) -> None:
    identity.write_keyring(files.cluster_key, OLD.rotated(b"r" * 32, 0.0))
    assert list_state(start(files)) == {"own"}


@pytest.mark.parametrize("ring", [OLD.rotated(b"r" * 32, 0.0), NEW], ids=["rotation", "first-join"])
def test_state_survives_crash_between_storing_key_and_state_origin(
    files: DataFiles, ring: Keyring, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = list_state(start(files))
    with monkeypatch.context() as patch:
        patch.setattr(key_change, "_note_origin", Mock())
        key_change.store_keyring(files, ring)
    assert list_state(start(files)) == before


@pytest.mark.parametrize(("has_bans", "kept"), [(True, []), (False, ["own"])])
def test_own_key_with_changed_limits_is_dropped_if_a_machine_is_banned(files, has_bans, kept):
    own, _ = access_files.read_api_keys(files.api_keys).entries
    access_files.write_api_keys(files.api_keys, ApiKeyTable((replace(own, changed=7),)))
    ring = OLD.rotated(b"r" * 32, 0)
    ticket = Ticket(ring.key, (), ring.cluster, ring.generation, has_bans)
    stored = load_identity(Settings(data_dir=files.root, name="laptop", join=str(ticket)))
    assert [key.name for key in stored.api_keys.entries] == kept


@pytest.mark.parametrize("has_bans", [True, False])
def test_copies_of_usage_are_dropped_if_a_machine_is_banned(files, has_bans):
    name = make_sheet_name("2027-01-05")
    for directory in (files.usage, files.usage / COPIES):
        write_sheet(directory, name, Sheet(rows=()))
    ring = OLD.rotated(b"r" * 32, 0)
    ticket = Ticket(ring.key, (), ring.cluster, ring.generation, has_bans)
    load_identity(Settings(data_dir=files.root, name="laptop", join=str(ticket)))
    assert (files.usage / name).exists()
    assert (files.usage / COPIES / name).exists() != has_bans
    assert (files.dropped_state / "1/usage" / name).exists() == has_bans
    delete_data(files.root)
    assert not files.root.exists()
