"""Deletes pxd's program, models and data for `pxd uninstall`, and leaves whatever lies among them.

Functions raise `OSError`.
"""

import os
import re
import shutil
from pathlib import Path

from pxd.admin.usage import files as usage_files
from pxd.cli.options import warn
from pxd.executors import offload_files
from pxd.identity import IdentityError, lock_data_dir
from pxd.machine.hardware import list_cached
from pxd.machine.own_files import delete_files, delete_trees, find, remove_if_empty
from pxd.machine.process import scratch
from pxd.settings import SERVICE_DATA_DIR, DataFiles
from pxd.store.disk.disk import Disk


def find_releases(directory: Path) -> list[Path]:
    """Return what single files have unpacked there. `single_file.sh` has the same rule."""
    commands = (path / "bin/pxd" for path in find(directory, r"[0-9][^-]*-[0-9]+-[0-9]+"))
    return [
        command.parents[1]
        for command in commands
        if os.path.isfile(command) and b" -m pxd " in command.read_bytes()
    ]


def delete_releases(directory: Path) -> None:
    for release in find_releases(directory):
        shutil.rmtree(release)
    delete_trees(directory, r"pxd-unpacking-.+\.[0-9]+")
    remove_if_empty(directory)


def delete_installation(directory: Path) -> None:
    """Delete what `scripts/install` has made."""
    command = Path(shutil.which("pxd") or Path.home() / ".local/bin/pxd")
    if command.resolve() == directory / "env/bin/pxd":
        command.unlink()
    delete_trees(directory, r"env(-sglang)?(\.previous|\.partial)?")
    # uv fills these two. A link would lead to what the user's own uv keeps.
    if find(directory, "cache") and (directory / "cache/CACHEDIR.TAG").exists():
        delete_trees(directory / "cache", r"[a-z-]+-v[0-9]+|\.tmp\w{6}")
        delete_files(directory / "cache", r"CACHEDIR\.TAG|\.gitignore|\.lock")
    if find(directory, "python") and (directory / "python/.lock").exists():
        for link in filter(Path.is_symlink, directory.glob("python/cpython-3.*-*-*-*")):
            link.unlink()
        delete_trees(directory / "python", r"cpython-3[0-9.]+(-\w+){3}|\.temp")
        delete_files(directory / "python", r"\.gitignore|\.lock")
    delete_files(directory, "install|source|arguments|torch|fingerprint")
    remove_if_empty(directory / "cache", directory / "python", directory)


def delete_store(store: Path) -> None:
    if (store / "lock").exists():
        try:
            lock_data_dir(store / "lock").close()
        except IdentityError:
            warn(f"The models in {store} are kept: it is read-only, or another pxd uses it.")
            return
    disk = Disk(store)
    disk.load()
    for revision in disk.copies:
        disk.delete(revision)
    disk.delete_leftovers()
    delete_files(store, "lock")
    remove_if_empty(*(store / name for name in ("blobs", "views", "scratch", "manifests")), store)


def delete_data(root: Path) -> None:
    """Delete the files of a data directory, apart from its store."""
    files = DataFiles(root)
    for backup in find(files.dropped_state, "[0-9]+"):
        delete_files(backup, r"(bans|api-keys|model-settings)\.json")
        usage_files.delete_all(DataFiles(backup).usage)
        remove_if_empty(backup)
    usage_files.delete_all(files.usage)
    offload_files.delete_all(files.kv_offload)
    scratch.delete_leftovers(files.scratch)
    delete_files(files.agent_settings, r"[0-9a-f]{16}\.json")
    for path in (*list_cached(files.checks), *list_cached(files.descriptions)):
        path.unlink()
    for path in vars(files).values():
        if path.parent == root:
            delete_files(root, re.escape(path.name))
            remove_if_empty(path)
    delete_files(root, re.escape(f"{files.log.name}.1"))
    remove_if_empty(root)
    # systemd makes this link.
    if root == SERVICE_DATA_DIR and root.resolve() == root.parent / "private" / root.name:
        remove_if_empty(root.resolve())
        if not root.exists():
            root.unlink()
