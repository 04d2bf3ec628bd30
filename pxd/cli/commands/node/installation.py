"""`pxd update` and `pxd uninstall`: update or remove an installed copy of pxd."""

import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from pxd.cli.commands.node.config_file import read_saved_values
from pxd.cli.commands.node.service import save_unit_options
from pxd.cli.commands.node.service_managers import service_manager
from pxd.cli.commands.node.start_options import SINGLE_FILE
from pxd.cli.commands.node.stop import stop_and_wait
from pxd.cli.find_daemon import NotRunning, configured_data_dir, read_daemon_file
from pxd.cli.options import CommandError, build_help, fail, print_wrapped, warn
from pxd.machine.install_advice import build_reinstall_command, is_from_installer, is_from_wheel
from pxd.machine.path_access import explain_unreadable
from pxd.settings import SERVICE_DATA_DIR, DataFiles, data_dir_option, expand_home
from pxd.store.disk.space import used_bytes
from pxd.views.formats import format_size, sanitize
from pxd.views.messages import with_lines

UPDATE_HELP = build_help(
    "Update pxd from the source it was installed from, and restart it on this machine. Run it "
    "on each machine of the cluster.",
    ("pxd update", ""),
)
UNINSTALL_HELP = build_help(
    "Remove pxd and its service from this machine. Asks before stopping it and before "
    "deleting keys and models.",
    ("pxd uninstall", ""),
    ("pxd uninstall --keep", "keep keys and models"),
)
CHANGELOG = ".github/CHANGELOG.md"
MAX_NEW_COMMITS = 10


def _find_install_dir() -> Path:
    """Return pxd's installation directory. Raises `CommandError` if pxd may not change it."""
    # Imported here, so that other commands start faster.
    from pxd.cli.commands.node.installed_files import find_releases

    prefix = Path(sys.prefix).resolve()
    install_dir = prefix.parent
    if not (is_from_installer() or prefix in find_releases(install_dir)):
        raise CommandError(
            f"{sys.prefix} was not created by pxd's installer; use the tool that you installed it "
            "with"
        )
    if not os.access(install_dir, os.W_OK):
        raise CommandError(f"{install_dir} is owned by root; run this command with `sudo`")
    return install_dir


def _check_source_owner(source: Path) -> None:
    """Raise `CommandError` if another user could have put something at the path `source`."""
    remedy = "to update, run scripts/install in a copy of pxd that you trust"
    if not source.exists():
        problem = explain_unreadable(source) or f"{source}, where pxd was installed from, is gone"
        raise CommandError(f"{problem}; {remedy}")
    trusted = {0, os.geteuid(), int(os.environ.get("SUDO_UID", "0"))}
    # Whoever owns a directory or a link on the way decides where the path leads.
    for path in (source.absolute(), source.resolve()):
        for step in (path, *path.parents):
            if step.lstat().st_uid not in trusted:
                raise CommandError(
                    f"pxd was installed from {source}, but {step} belongs to another user; {remedy}"
                )


def _pull_source(source: str) -> None:
    """Update a Git checkout, and say what is new."""
    git = ["git", "-C", source, "-c", "log.showSignature=false"]

    def read(*arguments: str) -> str:
        return subprocess.run(
            [*git, *arguments], stdout=subprocess.PIPE, text=True, errors="replace"
        ).stdout

    before = read("rev-parse", "HEAD").strip()
    if subprocess.run([*git, "pull", "--ff-only", "--quiet"]).returncode:
        fail(f"`git pull` failed in {source}, where pxd was installed from; see the error above")
    if subjects := read("log", "--format=%s", f"{before}..HEAD").splitlines():
        print(f"New commits: {len(subjects)}. The latest:")
        print("\n".join(f"  {sanitize(subject)}" for subject in subjects[:MAX_NEW_COMMITS]))
        # The installer replaces this process, which would lose buffered output.
        print(f"Changes and upgrade steps: {Path(source, CHANGELOG)}", flush=True)


def update() -> None:
    if SINGLE_FILE:
        fail(f"replace {SINGLE_FILE} with the new file, then run `pxd restart`")
    if is_from_wheel():
        fail(
            with_lines(
                "uv or pip has installed this pxd, so update it with its source. The name `pxd` "
                "alone would install another project's package from PyPI",
                f"Run: `{build_reinstall_command()}`",
                "Then run `pxd restart`",
            )
        )
    install_dir = _find_install_dir()
    source = (install_dir / "source").read_text(encoding="utf-8").strip()
    script = install_dir / "install"
    path = Path(source.removeprefix("file://"))
    # As for git, a colon before the first slash makes it an address.
    if os.path.lexists(path) or ":" not in path.parts[0]:
        _check_source_owner(path)
    if Path(source, ".git").exists():
        script = Path(source, "scripts/install")
        _pull_source(source)
    os.execve(
        "/bin/sh", ["sh", str(script)], {**os.environ, "PXD_SOURCE": source, "PXD_IF_CHANGED": "1"}
    )


def uninstall(
    context: typer.Context,
    delete: Annotated[
        bool | None,
        typer.Option("--delete/--keep", help="Delete or keep this machine's keys and models."),
    ] = None,
) -> None:
    from pxd.cli.commands.node.installed_files import delete_installation, delete_releases

    install_dir = _find_install_dir()
    manager = service_manager()
    candidates = {configured_data_dir(), SERVICE_DATA_DIR}
    if manager.definition.exists():
        candidates.add(save_unit_options(context, manager))
    data_dirs = [path for path in candidates if os.access(path, os.W_OK)]
    have_left = [_leave_cluster(path, should_ask=delete is None) for path in data_dirs]
    if manager.definition.exists():
        manager.uninstall()
    for path in data_dirs:
        with suppress(NotRunning):  # It still runs if it could not leave, and is not the service.
            stop_and_wait(None, path)
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    try:
        for path in data_dirs:
            _delete_data(path, delete=delete)
        if is_from_installer():
            delete_installation(install_dir)
        else:
            # Earlier single files unpacked there.
            delete_releases(cache / "pxd" if os.getuid() else Path("/var/cache/pxd"))
            delete_releases(install_dir)
    except OSError as error:
        fail(f"cannot delete {error.filename}: {error.strerror}")
    _report_kept(install_dir)
    engine_cache = cache / "pxd-llama.cpp"
    print("pxd is uninstalled.")
    if engine_cache.exists():
        print_wrapped(f"llama.cpp stays in {engine_cache} for a later install; you may delete it.")
    if not all(have_left):
        print_wrapped("If this machine was in a cluster, run `pxd forget NAME` on another one.")
    if SINGLE_FILE:
        print(f"To finish, delete {SINGLE_FILE}.")


def _leave_cluster(path: Path, *, should_ask: bool) -> bool:
    """Stop pxd, and have the other machines forget this one. Return whether that worked."""
    try:
        pid = read_daemon_file(path).pid
    except NotRunning:
        return False
    if should_ask:
        typer.confirm(f"pxd is running (process {pid}). Stop it?", default=True, abort=True)
    try:
        stop_and_wait(None, path, for_good=True)
    except CommandError as error:
        warn(f"pxd could not leave its cluster: {error}")
        return False
    return True


def _delete_data(root: Path, *, delete: bool | None) -> None:
    from pxd.cli.commands.node.installed_files import delete_data, delete_store

    if delete is False:
        return
    files = DataFiles(root)
    # Where pxd has never run, a file such as state.json is somebody else's.
    if (data_dir_option(root) or root.is_symlink()) and not files.node_key.exists():
        _report_kept(root)
        return
    models_dir = os.environ.get("PXD_MODELS_DIR") or read_saved_values(root).get("models-dir", "")
    store = expand_home(DataFiles(root, str(models_dir)).store)
    is_elsewhere = store != files.store and store.exists()
    if is_elsewhere and _should_delete(f"models in {store}", [store], delete=delete):
        delete_store(store)
        _report_kept(store)
    if _should_delete(f"keys and models in {root}", [files.store, files.kv_offload], delete=delete):
        delete_store(files.store)
        delete_data(root)
        _report_kept(root)


def _should_delete(what: str, folders: list[Path], *, delete: bool | None) -> bool:
    """Follow `--delete` or `--keep`, and ask the user if neither was passed."""
    if delete is not None:
        return delete
    size = used_bytes(path for folder in folders for path in folder.glob("*/*"))
    return typer.confirm(f"Also delete the {what} ({format_size(size)})?")


def _report_kept(directory: Path) -> None:
    if directory.is_dir() and any(directory.iterdir()):
        print_wrapped(f"{directory} stays, because it has files that pxd does not know as its own.")
