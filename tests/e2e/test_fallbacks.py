"""A real worker fails, and a long prompt is answered without anybody's help."""

from pathlib import Path

import pytest

from tests.executors.llama_cpp.tiny import tiny_gguf
from tests.markers import extended_except

from .daemons import Daemon, serving_on

pytest.importorskip("llama_cpp")
pytestmark = pytest.mark.slow

REMARKS = {
    "error": "runs without flash-attention: steps kept failing",
    "abort": "runs without batched-decode: loading failed with it enabled",
    "hang": "runs without flash-attention: its engine kept hanging",
}


@pytest.mark.parametrize("fault", extended_except(REMARKS, "error"))
def test_a_long_prompt_is_answered_and_status_says_how(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    monkeypatch.setattr(Daemon, "_hardware", b"")
    file = tiny_gguf("qwen3", 2, tmp_path / "files")
    options = () if fault == "abort" else ("--executor", "llama.cpp", "--model", str(file))
    injected = {"PYTHONPATH": str(Path(__file__).parent / "faulty_worker"), "INJECTED_FAULT": fault}
    anna = Daemon(tmp_path, "anna", *options, environment=injected)
    try:
        anna.wait_status(serving_on(1), "it serves")
        response = anna.chat("1 2 3 4 " * 28, max_tokens=4)
        assert response.status_code == 200, response.text
        assert response.json()["usage"]["prompt_tokens"] > 200
        status = " ".join(anna.pxd("status").stdout.split())
        assert REMARKS[fault] in status
        assert "`pxd resume anna` tries again" in status
    finally:
        anna.end()
