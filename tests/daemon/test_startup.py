"""What a daemon reads of itself before anything runs."""

import errno
import os
from pathlib import Path
from typing import Any

import msgspec
import pytest

from pxd import identity
from pxd.cluster.model_choice import ModelChoice, list_changed_pins
from pxd.cluster.model_settings import SettingsTable
from pxd.daemon.startup import load_identity, load_tls_context
from pxd.settings import Settings, StartupError


def fill(patch: pytest.MonkeyPatch, number: int = errno.ENOSPC) -> None:
    def full(descriptor: int) -> None:
        raise OSError(number, os.strerror(number))

    patch.setattr("os.fsync", full)


def test_a_first_start_needs_disk_space_for_the_keys(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(monkeypatch)
    with pytest.raises(identity.IdentityError, match=r"No space left on device; .*--data-dir"):
        load_identity(Settings(data_dir=tmp_path, name="anna", mdns=False))


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT, errno.EROFS])
def test_load_identity_tolerates_an_unwritable_disk_after_first_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    settings = Settings(data_dir=tmp_path, name="anna", mdns=False)
    before = load_identity(settings)
    fill(monkeypatch, number)
    after = load_identity(settings)
    assert after.save_error == os.strerror(number)
    assert (after.node_seed, after.ring) == (before.node_seed, before.ring)
    assert after.state.incarnation == before.state.incarnation + 1


def test_cluster_model_pins_override_local_pins_on_join(tmp_path: Path) -> None:
    settings = Settings(data_dir=tmp_path, name="anna", mdns=False)
    state = msgspec.structs.replace(
        load_identity(settings).state, models=(7, "anna", ("tiny",), ())
    )
    identity.write_state(settings.files.state, state)
    updated = load_identity(settings).model_settings
    stale = SettingsTable(pins=list_changed_pins((), ModelChoice(("unpinned",)), 6))
    assert updated.merge(stale).choice.names == ("tiny",)
    ticket = str(identity.Ticket(b"k" * 32, ()))
    joining = load_identity(msgspec.structs.replace(settings, join=ticket)).model_settings
    theirs = SettingsTable().with_choice(1.8e9, ModelChoice(("large",)))
    assert joining.choice.names == ("tiny",)
    assert joining.merge(theirs).choice.names == ("large",)


def test_a_directory_that_became_read_only_is_still_locked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "daemon.lock"
    identity.lock_data_dir(path).close()
    real = os.open

    def read_only(path: Any, flags: int, *more: Any, **options: Any) -> int:
        if flags & os.O_RDWR:
            raise OSError(errno.EROFS, os.strerror(errno.EROFS))
        return real(path, flags, *more, **options)

    monkeypatch.setattr(os, "open", read_only)
    with (
        identity.lock_data_dir(path),
        pytest.raises(identity.IdentityError, match="already running"),
    ):
        identity.lock_data_dir(path)
    with pytest.raises(identity.IdentityError, match=r"Read-only file system; .*--data-dir"):
        identity.lock_data_dir(tmp_path / "new.lock")


def test_load_tls_context_rejects_a_missing_or_invalid_certificate(tmp_path: Path) -> None:
    settings = Settings(data_dir=tmp_path, name="anna", tls_cert=str(tmp_path / "cert.pem"))
    for content in (None, "no certificate"):
        if content:
            (tmp_path / "cert.pem").write_text(content)
        with pytest.raises(StartupError, match=r"cannot use the certificate .*cert\.pem"):
            load_tls_context(settings)
