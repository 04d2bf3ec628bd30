"""Decides which fast paths (optional kernels and modes, such as CUDA graphs) a stage uses.

Most need hardware that pxd's tests do not have, so they are validated when the stage loads. A
validation may crash the process. So the daemon is told beforehand which paths to suspect, and
disables them for the next attempt; see `stages/fallbacks.py`.

The state is global, because a worker process holds one stage.
"""

import logging
from collections.abc import Callable, Iterable

from pxd.cluster.reports import MAX_FAST_PATH_REASON, FastPath
from pxd.executors.messages import Suspects
from pxd.settings import FastPathName

log = logging.getLogger(__name__)

_outcomes: dict[str, FastPath] = {}
_disabled: dict[str, FastPath] = {}
_failed: list[str] = []  # the paths whose validation has raised
_notify: Callable[[Suspects], None] | None = None


def disable_fast_paths(
    paths: Iterable[FastPath], notify: Callable[[Suspects], None] | None = None
) -> None:
    """Neither try nor use these paths from now on. `notify` gets each change of the suspects."""
    global _disabled, _notify
    _disabled = {path.name: path for path in paths}
    _notify = notify


def is_fast_path_allowed(name: FastPathName) -> bool:
    """Whether a path may be tried. If it is left out, the reason is recorded for the report."""
    if name in _disabled:
        _outcomes[name] = _disabled[name]
    return name not in _disabled


def use_fast_path(name: FastPathName) -> bool:
    """Decide whether to use a path that has no validation, and record the outcome."""
    return try_fast_path(name, None)


def try_fast_path(name: FastPathName, validate: Callable[[], object] | None) -> bool:
    """Decide whether to use a path, and record the outcome.

    `validate` must raise if the path cannot run, or if its results differ from the plain path's.
    """
    if not is_fast_path_allowed(name):
        return False
    reason = ""
    try:
        if validate is not None:
            _report_suspects(Suspects((name,), by_trial=True))
            validate()
    except Exception as error:
        log.info("the validation of %s failed", name, exc_info=True)
        reason = str(error).strip().partition("\n")[0] or type(error).__name__
        _failed.append(name)  # It may have left the device unusable.
    record_fast_path(name, reason)
    if _failed:
        _report_suspects(Suspects(tuple(_failed), by_trial=True))
    else:
        # Should the load fail later, any path in use may be the cause.
        in_use = tuple(path.name for path in _outcomes.values() if not path.reason)
        _report_suspects(Suspects(in_use))
    return not reason


def _report_suspects(suspects: Suspects) -> None:
    if _notify is not None:
        _notify(suspects)


def record_fast_path(name: str, reason: str = "") -> None:
    """Note that a path is in use, or the `reason` why it is not. That replaces an earlier note."""
    if reason:
        log.warning("running without %s: %s", name, reason)
    _outcomes[name] = FastPath(name, reason[:MAX_FAST_PATH_REASON])


def fast_paths() -> tuple[FastPath, ...]:
    """The outcomes since `reset_fast_paths`."""
    return tuple(_outcomes.values())


def reset_fast_paths() -> None:
    _outcomes.clear()
    _failed.clear()
    _report_suspects(Suspects())
