"""Checks a `patches.py` against the installed libraries.

python -m tests.support.patched_names MODULE

It runs in a process of its own, because it must import libraries as their backend does.
"""

import subprocess
import sys
from importlib import import_module
from importlib.metadata import version
from pathlib import Path

from pxd.patches import Patch


def check(module: str) -> None:
    """Raises `AssertionError` with the name that is gone, or the release that is not checked."""
    command = [sys.executable, "-m", __name__, module]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def main(module: str) -> None:
    patches = import_module(module)
    for library, releases in patches.CHECKED_ON.items():
        release = version(library).partition("+")[0]
        assert release in releases, f"check {module} on {library} {release}, then add that release"
    if ".mlx." in module:
        patches.postpone_vlm()
        for package in patches.VISION_PACKAGES:
            patches.import_vision_package(package)
        patches.import_drafters()
    elif ".sglang." in module:
        import_module("pxd.backends.sglang.architectures").import_sglang()
    declared = [*map(Patch, getattr(patches, "PRIVATE_NAMES", ()))]
    for value in vars(patches).values():
        members = value.values() if isinstance(value, dict) else [value]
        declared += [member for member in members if isinstance(member, Patch)]
    assert declared
    for patch in declared:
        patch.current()


if __name__ == "__main__":
    main(sys.argv[1])
