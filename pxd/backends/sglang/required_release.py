"""Checks that the installed SGLang is the one release that this executor works with.

SGLang's interfaces below its server are not stable: names change with every release.
"""

from importlib import metadata

from pxd.executors.protocol import ExecutorError

VERSION = "1.0.2"

_ADVICE = f"install the release that pxd supports: pip install 'sglang=={VERSION}'"


def check_version() -> None:
    """Raise `ExecutorError` if SGLang is not installed or is another release."""
    try:
        installed = metadata.version("sglang")
    except metadata.PackageNotFoundError as error:
        raise ExecutorError(f"SGLang is not installed; {_ADVICE}") from error
    if installed != VERSION:
        raise ExecutorError(f"SGLang {installed} is installed; {_ADVICE}")
