"""Finds the Python environment in which each kind of executor runs.

That is the daemon's own, if it has the kind's package. SGLang needs other releases of Python and
transformers than pxd, so `scripts/setup` gives it an environment beside that: `PREFIX-sglang`.
"""

import os
import re
import sys
from importlib import metadata
from pathlib import Path

import pxd
from pxd.cluster.executor_kinds import EXECUTOR_KINDS
from pxd.cluster.records import LLAMA_CPP
from pxd.executors.protocol import ExecutorError

_LIBRARIES = ("mlx", "mlx-lm", "mlx-vlm", "llama.cpp", "sglang", "torch", "transformers")
_INSTALLED_MARKER = ".pxd-installed"
"""The file that `scripts/setup` writes last."""


def check_kind(kind: str) -> None:
    """Check that `kind` names a kind of executor. Raises `ExecutorError`."""
    if kind not in EXECUTOR_KINDS:
        raise ExecutorError(f"unknown engine {kind!r}; choose from {', '.join(EXECUTOR_KINDS)}")


def get_pypi_name(name: str) -> str:
    """Return the PyPI name of a kind of executor. Any other name is returned unchanged."""
    if name not in EXECUTOR_KINDS:
        return name
    return EXECUTOR_KINDS[name].distribution or name


def _find_version(name: str, prefix: Path | None = None) -> str | None:
    """A package's release in the environment `prefix`, or in this one; None if it is absent."""
    package = get_pypi_name(name)
    # Read the metadata, because `hide_torch` hides modules from a search.
    path = sys.path if prefix is None else [*map(str, prefix.glob("lib/python3*/site-packages"))]
    for distribution in metadata.distributions(name=package, path=path):
        # `distribution.version` would parse the whole description, for 10 ms.
        header = re.search(r"^Version: (\S+)", distribution.read_text("METADATA") or "", re.M)
        return header[1] if header else distribution.version
    return None


def is_in_this_environment(kind: str) -> bool:
    return bool(_find_version(kind))


def _find_separate_environment(kind: str) -> Path | None:
    """Return the directory of the kind's own environment; None if it uses the daemon's."""
    prefix = Path(f"{sys.prefix}-{kind}")
    return prefix if (prefix / _INSTALLED_MARKER).exists() and not _find_version(kind) else None


def is_installed(kind: str) -> bool:
    """Whether an environment has the kind's package, whether or not that works."""
    return bool(_find_version(kind, _find_separate_environment(kind)))


def describe_versions(kind: str) -> str:
    """The releases of pxd and of the libraries that an executor of `kind` uses."""
    prefix = _find_separate_environment(kind)
    parts = [f"pxd {pxd.__version__}"]
    for name in _LIBRARIES:
        if release := _find_version(name, prefix):
            parts.append(f"{name} {release}")
    return " ".join(parts)


def resolve_worker_python(kind: str) -> tuple[str, dict[str, str]]:
    """Return the interpreter and the environment variables for a kind's workers.

    Raises `ExecutorError` if they would run another version of pxd, whose messages may differ.
    """
    # Not at the top: workers need no trio, which takes a tenth of a second to import.
    from pxd.machine.process.child_process import (
        PACKAGE_ROOT,
        llama_cpp_environment,
        worker_environment,
    )

    variables = llama_cpp_environment() if kind == LLAMA_CPP else worker_environment()
    prefix = _find_separate_environment(kind)
    if prefix is None:
        return sys.executable, variables
    is_source_checkout = (PACKAGE_ROOT / "pyproject.toml").exists()
    if not is_source_checkout:
        # The directory around an installed pxd also holds the daemon's PyTorch, so it must stay
        # off the worker's path. The worker then imports its own environment's copy of pxd.
        variables["PYTHONPATH"] = os.environ.get("PYTHONPATH", "")
        if _find_version("pxd", prefix) != pxd.__version__:
            raise ExecutorError(
                "its environment has another version of pxd: run `pxd update`, then start pxd again"
            )
    # SGLang compiles kernels with programs from there.
    variables["PATH"] = os.pathsep.join([str(prefix / "bin"), *os.get_exec_path()])
    if (prefix / "cuda").is_dir():
        variables["CUDA_HOME"] = str(prefix / "cuda")
    return str(prefix / "bin/python"), variables
