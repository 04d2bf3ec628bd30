"""A real worker fails, and status says what pxd has changed, or what the owner could."""

from pathlib import Path

import pytest

from tests.backends.llama_cpp.tiny import tiny_gguf
from tests.support.markers import extended_except

from .daemons import Daemon, serving_on

pytest.importorskip("llama_cpp")
pytestmark = pytest.mark.slow


@pytest.mark.parametrize("fault", extended_except(["step", "trial"], "step"))
def test_only_a_failed_load_turns_off_a_fast_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    monkeypatch.setattr(Daemon, "_hardware", b"")
    file = tiny_gguf("qwen3", 2, tmp_path / "files")
    options = () if fault == "trial" else ("--executor", "llama.cpp", "--model", str(file))
    injected = {"PYTHONPATH": str(Path(__file__).parent / "faulty_worker"), "INJECTED_FAULT": fault}
    anna = Daemon(tmp_path, "anna", *options, environment=injected)
    try:
        anna.wait_status(serving_on(1), "it serves")
        response = anna.chat("1 2 3 4 " * 28, max_tokens=4)
        if fault == "trial":
            assert response.status_code == 200, response.text
            remark = "runs without batched-decode: loading failed with it enabled"
        else:
            assert "This request failed 3 times" in response.text
            assert anna.chat("1 2", max_tokens=4).status_code == 200
            remark = "`pxd config disable flash-attention"
        anna.wait_status(lambda _: remark in " ".join(anna.pxd("status").stdout.split()), remark)
    finally:
        anna.end()
