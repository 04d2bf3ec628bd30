"""The report of `pxd doctor --full` has the running daemon's failures, and nothing private."""

import time

import pytest
from msgspec.structs import replace

from pxd.api_types.operations import EngineFailureReport
from pxd.cluster.engine_failure import EngineFailure
from pxd.doctor.full import report

OUTPUT = (
    "ValueError: cannot embed [9707, 11, 847, ...,  374, 220, 16]",
    "/home/carol/my builds/ggml/src/ggml-cuda/fattn.cu:1288: fatal error",
    "cannot open /home/carol/secret/plans.gguf",
    'File "/home/carol/pxd/backends/llama_cpp/context.py", line 201 in decode',
)
CRASH = EngineFailureReport(
    at=time.time() - 120,
    model="carol/qwen3-8b",
    failure=EngineFailure("crashed", "attic-pc", "llama.cpp", 4, 8, "it was killed by SIGABRT"),
    is_at_load=True,
    left_out=(),
    output=OUTPUT,
)


def test_report_lists_each_failure_once_with_its_redacted_output(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(report, "_check_executor", lambda *_: None)
    fallback = replace(CRASH, left_out=("flash-attention",), output=("attic-pc gives up",))
    findings = report.examine_fully(None, "mlx", print, [CRASH, fallback, CRASH]).findings
    first, second = (finding for finding in findings if finding.check == "running pxd")
    assert first.details[0].startswith("while loading, without flash-attention, last ")
    assert first.details[1:] == ("NAME gives up",)
    assert second.text == (
        "qwen3-8b crashed on this machine (layers 5–8, llama.cpp): it was killed by SIGABRT"
    )
    assert second.details[0].startswith("while loading, 2 times, last ")
    assert second.details[1:] == (
        "ValueError: cannot embed [NUMBERS]",
        "fattn.cu, line 1288: fatal error",
        "cannot open PATH",
        'File "context.py", line 201 in decode',
    )
