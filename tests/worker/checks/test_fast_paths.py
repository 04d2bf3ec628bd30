"""The outcomes of fast paths' trials."""

import msgspec
import pytest

from pxd.cluster.reports import FastPath
from pxd.executors.messages import Suspects
from pxd.worker.checks.fast_paths import (
    disable_fast_paths,
    fast_paths,
    reset_fast_paths,
    try_fast_path,
    use_fast_path,
)


def test_try_fast_path_reports_suspects_and_records_serializable_outcomes(
    request: pytest.FixtureRequest,
) -> None:
    def fails() -> None:
        raise RuntimeError("no kernel image " + "x" * 5000 + "\nmore advice")

    told: list[Suspects] = []
    reset_fast_paths()
    disable_fast_paths([known := FastPath("async-decode", "SIGABRT", "trial")], told.append)
    request.addfinalizer(lambda: disable_fast_paths(()))
    assert not try_fast_path("async-decode", lambda: pytest.fail("it was tried"))
    assert use_fast_path("flash-attention")
    assert not try_fast_path("cuda-graphs", fails)
    # A trial that has failed may have spoilt the device.
    assert told == [Suspects(("flash-attention",)), *[Suspects(("cuda-graphs",), True)] * 2]
    *others, failed = msgspec.msgpack.decode(
        msgspec.msgpack.encode(fast_paths()), type=list[FastPath]
    )
    assert others == [known, FastPath("flash-attention")]
    assert failed.reason.startswith("no kernel image")
