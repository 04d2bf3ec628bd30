"""Lets a load skip the trials that an earlier one has run.

The daemon keeps the outcomes for the same files, layers, options, software and device, as a worker
cannot write. They belong to the process, which loads one stage.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import TypeVar

import msgspec

from pxd.executors.protocol import Mismatch

ResultT = TypeVar("ResultT")

_outcomes: dict[str, bytes] | None = None


@contextmanager
def remembering(earlier: Mapping[str, bytes]) -> Iterator[dict[str, bytes]]:
    """Provide the `earlier` outcomes, to which trials add theirs. Outside, every trial runs."""
    global _outcomes
    _outcomes = dict(earlier)
    try:
        yield _outcomes
    finally:
        _outcomes = None


def once(name: str, kind: type[ResultT], trial: Callable[[], ResultT]) -> ResultT:
    """The result of a trial, which runs unless that is known. An exception is not remembered."""
    if _outcomes is None:
        return trial()
    if name not in _outcomes:
        _outcomes[name] = msgspec.msgpack.encode(trial())
    return msgspec.msgpack.decode(_outcomes[name], type=kind)


def check_once(name: str, check: Callable[[], object]) -> None:
    """Like `once`, for a check that may raise `Mismatch`, which is remembered, too."""

    def mismatch() -> str:
        try:
            check()
        except Mismatch as error:
            return str(error)
        return ""

    if reason := once(name, str, mismatch):
        raise Mismatch(reason)


def has_passed(name: str) -> bool:
    """Whether `check_once` has found nothing wrong."""
    return _outcomes is not None and _outcomes.get(name) == msgspec.msgpack.encode("")
