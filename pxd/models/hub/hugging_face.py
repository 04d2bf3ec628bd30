"""Finds a model's directory by its name: the bundled demo, a local path, or a hub id.

Everything here blocks, so call it in a worker thread. The hub client's settings apply: HF_HOME,
HF_ENDPOINT, HF_TOKEN, HF_HUB_OFFLINE.

A hub id is OWNER/REPO. Its files go into the hub client's cache, which has a snapshot directory for
each commit: `directory.name` is that commit. Fetching has two steps. `fetch_metadata` gets the
small files, including the index, which maps tensors to files. `fetch_layers` then gets only the
weights files that a range of layers needs.
"""

import logging
import os
import re
import shutil
from collections.abc import Collection
from pathlib import Path

from pxd.cluster.model_names import full_name, gguf_commit, is_gguf_source
from pxd.models.describe import describe_files
from pxd.models.errors import ModelError, NoSuchModel
from pxd.models.hub.hub_cache import cache_root, delete_downloads, record_downloads
from pxd.models.hub.hub_download import Progress, download, fetch_download_size
from pxd.models.hub.hub_errors import translate_hub_errors
from pxd.models.hub.mtp_repository import add_mtp_head, candidate_mtp_repositories, check_mtp_head
from pxd.models.hub.running_downloads import track_download
from pxd.models.shards import find_missing_shards, read_indexed_files
from pxd.models.store.chunks import BOOKKEEPING_DIR
from pxd.models.store.containment import check_directory
from pxd.models.store.disk_space import HUB_CACHE_ADVICE, reserve_disk
from pxd.models.store.integrity import discard_blob, find_damaged_metadata, is_damaged_blob
from pxd.models.store.local_models import DEFAULT_QUANTIZATION
from pxd.models.store.manifest import METADATA_PATTERNS

log = logging.getLogger("pxd.models")

API_TIMEOUT_S = 10.0
DEMO = "demo"
DEMO_DIRECTORY = Path(__file__).parents[1] / "demo"

_HUB_ID = re.compile(r"[A-Za-z0-9][\w.-]{0,95}/[A-Za-z0-9][\w.-]{0,95}")
_WEIGHTS = "model*.safetensors"


def fetch_metadata(
    name: str, progress: Progress = lambda _: None, revision: str = "", *, code: bool = False
) -> Path:
    """Return a directory with at least the model's configuration, tokenizer and index. For a hub
    id, use the main branch unless a `revision` is given. `code` asks for its remote code as well.

    If the index is missing or stale, only the weights show the layout, so this fetches them too.
    They are then usually one file, which every node needs anyway. Raises `ModelError`.
    """
    directory = find_local_directory(name)
    if directory is not None:
        return directory
    with translate_hub_errors(name):
        if code and revision:
            _check_on_main_branch(name, revision)
        directory = fetch_files(
            name, (*METADATA_PATTERNS, "*.py") if code else METADATA_PATTERNS, revision
        )
        _repair_snapshot(name, directory)
        if not (directory / "config.json").is_file():
            raise ModelError(
                f"{name} on Hugging Face has no config.json; is this a language model? If it has "
                f"GGUF files, name one: {name}:{DEFAULT_QUANTIZATION}"
            )
        if not _has_index(name, directory):
            _download_resumably(name, directory.name, _list_weight_files(name, directory), progress)
    return directory


def fetch_latest_commit(name: str) -> str:
    """Ask the hub where a repository's main branch is. Raises `ModelError`."""
    with translate_hub_errors(name):
        from huggingface_hub import HfApi

        return str(HfApi().model_info(name, timeout=API_TIMEOUT_S).sha)


def _repair_snapshot(name: str, directory: Path) -> None:
    """Fetch a snapshot's damaged small files again, and delete weights with a damaged header."""
    from huggingface_hub import hf_hub_download

    for file in find_damaged_metadata(directory):
        # Somebody may have edited it on purpose.
        backup = shutil.copyfile(directory / file, directory / f"{file}.damaged")
        log.warning(
            "%s of %s differs from the file on Hugging Face; it is kept as %s", file, name, backup
        )
        hf_hub_download(name, file, revision=directory.name, force_download=True)
    if files := find_damaged_metadata(directory):
        raise ModelError(f"{files[0]} of {name} on Hugging Face does not match its digest")
    try:
        describe_files(directory)
    except ModelError:
        for path in filter(is_damaged_blob, list(directory.glob(_WEIGHTS))):
            log.warning("%s of %s is damaged, and is being downloaded again", path.name, name)
            discard_blob(path)


def fetch_files(name: str, patterns: Collection[str], revision: str = "") -> Path:
    """Return a directory with the hub's files that match any of `patterns`. Raises `ModelError`."""
    with translate_hub_errors(name), record_downloads(name, patterns):
        from huggingface_hub import snapshot_download
        from huggingface_hub.utils import disable_progress_bars

        disable_progress_bars()
        directory = snapshot_download(
            name,
            revision=revision or None,
            allow_patterns=list(patterns),
            ignore_patterns=[f"{BOOKKEEPING_DIR}/*"],
        )
        return check_untrusted_directory(Path(directory))


def fetch_large_files(name: str, directory: Path, files: tuple[str, ...]) -> None:
    """Add those of `files` that the hub has to the snapshot `directory`, unless one of them is
    there. Raises `ModelError`."""
    if not any((directory / file).is_file() for file in files):
        with translate_hub_errors(name):
            wanted = sorted({*files} & {*_list_hub_files(name, directory)})
            _download_resumably(name, directory.name, wanted, lambda _: None)


def fetch_layers(
    name: str,
    start: int,
    end: int | None,
    progress: Progress = lambda _: None,
    revision: str = "",
    vision: bool = False,
) -> Path:
    """Return a directory with at least the files for a stage of layers [start, end), and those of
    the `vision` encoder for a first one. None as `end` means the last layer.

    `progress` gets the fraction done, 0 to 1. If it raises, fetching stops. Raises
    `ModelError`.
    """
    directory = fetch_metadata(name, progress, revision)
    model_files = describe_files(directory)
    last = model_files.layers if end is None else end
    needed = model_files.files_for(start, last, vision=vision)
    wanted = [file for file in needed if file in model_files.missing]
    if wanted:
        with translate_hub_errors(name):
            _download_resumably(name, directory.name, wanted, progress)
        if last == model_files.layers:
            fetch_mtp_head(name, directory)
    progress(1.0)
    return directory


def fetch_mtp_head(name: str, directory: Path, progress: Progress = lambda _: None) -> None:
    """Add the MTP head to a snapshot, if the hub has it as a repository of its own. Models run
    without one, so a failure is only logged."""
    for repository in candidate_mtp_repositories(name, directory):
        try:
            _download_mtp_head(repository, name, directory, progress)
        except NoSuchModel:
            continue
        except (ModelError, OSError) as error:
            log.warning("%s stays without the MTP head in %s: %s", name, repository, error)
        return


def _download_mtp_head(repository: str, name: str, directory: Path, progress: Progress) -> None:
    """Download the head in `repository`, and move it into the snapshot of the model `name`."""
    try:
        mtp_directory = fetch_files(repository, ["config.json"])
        check_mtp_head(mtp_directory, directory)
        with translate_hub_errors(repository):
            [file] = _download_resumably(
                repository, mtp_directory.name, ["model.safetensors"], progress
            )
        add_mtp_head(file, name, directory)
    finally:
        delete_downloads(repository)  # or it would be listed as a model


def find_cached_directory(name: str, revision: str = "") -> Path | None:
    """Return where a model's files are on this machine, whole or in part; None for a hub id with no
    files here. Never contacts the hub. Raises `ModelError` like `find_local_directory`."""
    directory = find_local_directory(name)
    if directory is not None:
        return directory
    from huggingface_hub import try_to_load_from_cache

    # The hub client refuses some names that look like hub ids.
    with translate_hub_errors(name):
        config = try_to_load_from_cache(name, "config.json", revision=revision or None)
    return check_untrusted_directory(Path(config).parent) if isinstance(config, str) else None


def is_hub_id(name: str) -> bool:
    """Return whether a name has the form of a hub id."""
    return name != DEMO and _HUB_ID.fullmatch(name) is not None and ".." not in name


def hub_gguf_source(source: str) -> str:
    """Return OWNER/REPO:TAG if a source is a GGUF file on the hub or in its cache; else empty."""
    if gguf_commit(source):
        # The source is .../snapshots/COMMIT/PATH in the cache. PATH becomes the tag.
        _, _, commit_and_path = source.rpartition("/snapshots/")
        _, _, path = commit_and_path.partition("/")
        repository, _, _ = full_name(source).partition(":")
        source = f"{repository}:{path}"
    repository, _, tag = source.partition(":")
    return source if tag and is_hub_id(repository) else ""


def find_local_directory(name: str) -> Path | None:
    """Return the directory of the demo or of a local model; None for a hub id. Raises `ModelError`.

    A path must be absolute. A relative one looks like a hub id, so a client that is only allowed to
    name models could use it to choose a directory.
    """
    if name == DEMO:
        return DEMO_DIRECTORY
    # The name may come from another machine, and its path need not be readable here.
    try:
        path = Path(name).expanduser()
        is_directory = path.is_absolute() and path.is_dir()
        has_config = is_directory and (path / "config.json").is_file()
    except (OSError, RuntimeError, ValueError) as error:
        raise ModelError(f"{name!r} cannot be read on this machine: {error}") from error
    if is_directory:
        if not has_config:
            raise ModelError(
                f"{path} has no config.json, so it is not a model in Hugging Face layout"
            )
        return check_untrusted_directory(path.resolve())
    if is_hub_id(name):
        return None
    if path.is_absolute() and is_gguf_source(name):
        raise NoSuchModel(
            f"there is no file {name} on this machine; if it was moved, `pxd pull` its new path"
        )
    raise NoSuchModel(
        f"there is no model {name!r}: it is neither a name from `pxd search`, nor a directory on "
        "this machine, nor a Hugging Face ID such as Qwen/Qwen3-0.6B"
    )


def check_untrusted_directory(directory: Path) -> Path:
    """Check a directory that comes from a user or from the hub, and return it.

    Raises `ModelError` if a link leads out of it, or if it contains pxd's own bookkeeping, with
    which it could claim the fingerprint of another model.
    """
    check_directory(directory)
    if os.path.lexists(directory / BOOKKEEPING_DIR):
        raise ModelError(
            f"{directory} has {BOOKKEEPING_DIR}, so it is a node's own copy of a model: refer to "
            f"that model by name, or copy a complete one without {BOOKKEEPING_DIR}"
        )
    return directory


def _check_on_main_branch(name: str, revision: str) -> None:
    """Raise `ModelError` unless a commit is on the main branch. The hub also has the commits of
    pull requests, and another node may have named one of those."""
    from huggingface_hub import HfApi

    snapshot = find_cached_directory(name, revision)
    if snapshot is not None and any(snapshot.glob("*.py")):
        return  # It was checked before; the hub may be out of reach now.
    if revision not in {commit.commit_id for commit in HfApi().list_repo_commits(name)}:
        raise ModelError(
            f"{revision} of {name} is not on its main branch, so its code will not be run"
        )


def _has_index(name: str, directory: Path) -> bool:
    """Return whether there is an index, and the hub has the files that it names."""
    indexed = read_indexed_files(directory)
    if not indexed:
        return False
    if any(directory.glob(_WEIGHTS)):
        return True  # Do not ask the hub: `describe_files` compares the index with these files.
    return indexed <= set(_list_hub_files(name, directory))


def _list_hub_files(name: str, directory: Path) -> list[str]:
    from huggingface_hub import HfApi

    return list(HfApi().list_repo_files(name, revision=directory.name))


def _list_weight_files(name: str, directory: Path) -> list[str]:
    """List all weights files without an index: from the name of a shard here, else from the hub."""
    present = [path.name for path in directory.glob(_WEIGHTS)]
    if present:
        return [*present, *find_missing_shards(present)]
    files = _list_hub_files(name, directory)
    weights = [file for file in files if Path(file).match(_WEIGHTS) and "/" not in file]
    if not weights:
        raise ModelError(
            f"{name} on Hugging Face has no {_WEIGHTS}; choose a repository with safetensors "
            "weights"
        )
    return weights


def _download_resumably(name: str, commit: str, files: list[str], progress: Progress) -> list[Path]:
    """Fetch large files; a download that was interrupted goes on."""
    for file in files:
        if any(part in ("", "..") for part in f"{commit}/{file}".split("/")):
            raise ModelError(
                f"{name} on Hugging Face names {file!r}, which is outside the repository"
            )
    sizes = [fetch_download_size(name, commit, file) for file in files]
    total_bytes = sum(size.total_bytes for size in sizes)
    paths = []
    missing_bytes = sum(size.missing_bytes for size in sizes)
    with (
        reserve_disk(name, cache_root(), missing_bytes, HUB_CACHE_ADVICE) as report_written,
        track_download(name, total_bytes, total_bytes - missing_bytes) as running,
    ):
        for index, file in enumerate(files):
            log.info("fetching %s of %s (%d of %d)", file, name, index + 1, len(files))

            def report(fraction: float, index: int = index) -> None:
                later_bytes = sum(size.missing_bytes for size in sizes[index + 1 :])
                file_bytes = sizes[index].total_bytes
                remaining = round((1 - fraction) * file_bytes) + later_bytes
                running.advance(total_bytes - remaining)
                report_written(1 - remaining / max(1, missing_bytes))
                progress(1 - remaining / max(1, total_bytes))

            running.raise_if_cancelled()
            paths.append(download(name, commit, file, report))
    return paths
