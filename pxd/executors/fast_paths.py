"""Tries optional kernels and modes when a stage loads, and keeps the outcomes for its report.

Most of them need hardware that pxd's tests do not have, so none is used on trust. The outcomes
belong to the process, which holds one stage.
"""

import logging
from collections.abc import Callable

from pxd.cluster.records import MAX_FAST_PATH_REASON, FastPath

log = logging.getLogger("pxd.executors")

_outcomes: dict[str, FastPath] = {}


def try_fast_path(name: str, validate: Callable[[], object]) -> bool:
    """Whether the path `name` may be used. `validate` raises if it cannot run, or if its results
    differ from those of the plain path."""
    try:
        validate()
    except Exception as error:
        log.info("the validation of %s failed", name, exc_info=True)
        record_fast_path(name, str(error).strip().partition("\n")[0] or type(error).__name__)
        return False
    record_fast_path(name)
    return True


def record_fast_path(name: str, reason: str = "") -> None:
    """Note that a path is in use, or the `reason` why it is not. That replaces an earlier note."""
    if reason:
        log.warning("running without %s: %s", name, reason)
    _outcomes[name] = FastPath(name, reason[:MAX_FAST_PATH_REASON])


def take_fast_paths() -> tuple[FastPath, ...]:
    """Return the outcomes since the last call."""
    outcomes = tuple(_outcomes.values())
    _outcomes.clear()
    return outcomes
