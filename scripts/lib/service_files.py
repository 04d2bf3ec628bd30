"""Makes the files of `systemd/`: what `pxd service install` writes after `scripts/install`."""

import plistlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from pxd.cli.commands.node.service_managers import Launchd, Systemd
from pxd.cli.commands.node.start_options import build_start_command
from pxd.settings import SERVICE_DATA_DIR, default_data_dir

DIRECTORY = Path(__file__).parents[2] / "systemd"


@contextmanager
def _installed_by(user: str, home: str) -> Iterator[list[str]]:
    """Pose as this user, on a machine that has all GPU groups. Yield the service's command."""
    is_root = user == "root"
    install_dir = "/opt/pxd" if is_root else f"{home}/.local/lib/pxd"
    with (
        patch.dict("os.environ", {"HOME": home, "LOGNAME": user}, clear=True),
        patch("os.getuid", return_value=0 if is_root else 1000),
        patch("sys.executable", f"{install_dir}/env/bin/python"),
        patch("grp.getgrnam"),
        patch("os.path.exists", lambda path: path == f"{install_dir}/env/bin/pxd"),
    ):
        data_dir = SERVICE_DATA_DIR if is_root else default_data_dir()
        yield build_start_command(data_dir)


def build_service_files() -> dict[Path, str]:
    with _installed_by("root", "/root") as command:
        system_unit = Systemd().unit(command)
    with _installed_by("USER", "/home/USER") as command:
        user_unit = Systemd().unit(command).replace("/home/USER", "%h")
    with _installed_by("USER", "/Users/USER") as command:
        plist = plistlib.dumps(Launchd().job(command, ticket=None)).decode()
    return {
        DIRECTORY / "system/pxd.service": system_unit,
        DIRECTORY / "user/pxd.service": user_unit,
        DIRECTORY / f"{Launchd.label}.plist": plist,
    }
