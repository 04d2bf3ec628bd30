"""Caches the outcomes of load-time validations ("trials"), so that later loads can skip them.

A worker cannot write files, so the daemon stores the outcomes, keyed by the model's files, layers,
options, software and device. Here they are global to the process, which loads one stage.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

import msgspec

from pxd.executors.protocol import Mismatch

_outcomes: dict[str, bytes] | None = None
"""Each trial's result as msgpack, by name. None outside `cache_trial_results`, where nothing is
cached."""

_PASSED = ""
"""The outcome of a check that found nothing wrong. Any other is the message of its `Mismatch`."""


@contextmanager
def cache_trial_results(earlier: Mapping[str, bytes] | None) -> Iterator[dict[str, bytes]]:
    """Cache trials within this context. Yields the outcomes, starting with the `earlier` ones.
    None turns caching off."""
    global _outcomes
    _outcomes = None if earlier is None else dict(earlier)
    try:
        yield {} if _outcomes is None else _outcomes
    finally:
        _outcomes = None


def run_once[ResultT](
    name: str, result_type: type[ResultT], trial: Callable[[], ResultT]
) -> ResultT:
    """Return the cached result of `trial`, or run it. An exception is not cached."""
    if _outcomes is None:
        return trial()
    if name not in _outcomes:
        _outcomes[name] = msgspec.msgpack.encode(trial())
    return msgspec.msgpack.decode(_outcomes[name], type=result_type)


def check_once(name: str, check: Callable[[], object]) -> None:
    """Run `check` unless its outcome is cached. A `Mismatch` is cached too, and raised again."""

    def run_check() -> str:
        try:
            check()
        except Mismatch as error:
            return str(error)
        return _PASSED

    outcome = run_once(name, str, run_check)
    if outcome != _PASSED:
        raise Mismatch(outcome)


def has_passed(name: str) -> bool:
    """Whether `check_once` has found nothing wrong."""
    return _outcomes is not None and _outcomes.get(name) == msgspec.msgpack.encode(_PASSED)
