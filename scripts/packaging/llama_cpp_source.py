"""Provides the source of the pinned llama.cpp to scripts and tests."""

import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory

from filelock import FileLock

from scripts.packaging.install_llama_cpp import cache_of, download_source


def llama_cpp_source() -> Path:
    """Return the root of llama.cpp's source tree, which is fetched once. Raises `Unavailable`."""
    cache = cache_of("source", portable=False)
    target = cache / "llama.cpp"
    with FileLock(cache / "lock"), TemporaryDirectory(dir=cache) as scratch:
        if not target.exists():
            with tarfile.open(download_source(Path(scratch))) as archive:
                members = (member for member in archive if "/vendor/llama.cpp/" in member.name)
                # The archive has the pinned hash, so its paths can be trusted.
                archive.extraction_filter = lambda member, _: member
                archive.extractall(scratch, members)
            [extracted] = Path(scratch).glob("*/vendor/llama.cpp")
            extracted.rename(target)
    return target
