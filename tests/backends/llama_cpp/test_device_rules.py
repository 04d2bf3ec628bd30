"""What real GPUs demand of a program, tried on the simulated card."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

pytest.importorskip("llama_cpp")

from pxd.backends.llama_cpp import library
from pxd.backends.llama_cpp.context import ContextOptions, ContextSize, LlamaContext
from pxd.backends.llama_cpp.model import LlamaModel
from pxd.executors.protocol import StepRejected
from pxd.models.formats.gguf import read_header
from pxd.worker.checks.health_check import HealthCheck
from tests.backends.llama_cpp.plain import load_stages
from tests.backends.llama_cpp.same_cuts import card_without
from tests.backends.llama_cpp.tiny import tiny_gguf
from tests.simulated_card.card import SimulatedCard, skip_without_card
from tests.support.markers import extended_except


@pytest.fixture(autouse=True)
def needs_card() -> None:
    skip_without_card()


@pytest.mark.parametrize("cuts", [(), (2,)], ids=["logits", "hidden-states"])
def test_async_gpu_failure_fails_its_own_step_and_the_health_check(
    tmp_path: Path, cuts: tuple[int, ...]
) -> None:
    card = SimulatedCard(tmp_path / "card")
    with card.plugged_in():
        pipeline, _ = load_stages(tiny_gguf("llama", 4, tmp_path), 4, cuts)
        health_check = HealthCheck(pipeline.engines[0], 0)
        pipeline.step([(1, 0, [10], 1)])
        card.fail_late(1)
        with pytest.raises(StepRejected) as rejected:
            pipeline.step([(1, 1, [11], 1)])
        assert rejected.value.code == "out-of-memory"
        assert "Insufficient Memory" in health_check.run().fault


def test_standalone_engine_exits_cleanly_on_metal(tmp_path: Path) -> None:
    card = SimulatedCard(tmp_path / "card", is_metal=True)
    program = """
import pathlib, sys
from pxd.backends.llama_cpp.alone import load
list(load(pathlib.Path(sys.argv[1]))([5, 6], [7]))
"""
    command = [sys.executable, "-c", program, str(tiny_gguf("llama", 2, tmp_path))]
    subprocess.run(command, env=os.environ | card.environment(), check=True, timeout=120)
    assert any(event.name == "pass" for event in card.new_events())


def test_experts_in_ram_are_pinned(tmp_path: Path) -> None:
    file = tiny_gguf("qwen35moe", 4, tmp_path)
    tensors = read_header(file).tensors
    expert_bytes = sum(tensor.nbytes for name, tensor in tensors.items() if "_exps" in name)
    card = SimulatedCard(tmp_path / "card")
    with card.plugged_in():
        LlamaModel([file], host_layers=range(4))
    assert sum(event.size for event in card.new_events() if event.name == "pinned") >= expert_bytes


def test_warnings_are_logged_once_and_not_for_simulations(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(library, "_warned", set())
    for mib, quiet in ((1, True), (2, False), (3, False)):
        with library.capture_log(quiet=quiet):
            library.on_log(library._LOG_LEVEL_WARN, b"failed to pin %d MiB" % mib, None)
    library.on_log(library._LOG_LEVEL_WARN, b"load: adding 49152 dummy tokens", None)
    assert caplog.messages == ["llama.cpp: failed to pin 2 MiB"]


@pytest.fixture
def card_that_reads_masked_cells(tmp_path: Path) -> Iterator[None]:
    with card_without(b"FLASH", tmp_path):  # Vulkan's flash attention does that too.
        yield


@pytest.mark.usefixtures("card_that_reads_masked_cells")
@pytest.mark.parametrize("cuts", [(), (4,)], ids=["whole", "split"])
@pytest.mark.parametrize(
    "family",
    extended_except(
        ["gpt-oss", "qwen35moe", "qwen4exp", "glm-5", "deepseek4", "minimax-m3"], "gpt-oss"
    ),
)
def test_nan_in_a_failed_requests_kv_reaches_no_other_request(
    tmp_path: Path, family: str, cuts: tuple[int, ...]
) -> None:
    file = tiny_gguf(family, 8, tmp_path)
    table = read_header(file).tensors["token_embd.weight"]
    np.memmap(file, np.float16, "r+", table.offset, table.shape[::-1])[7] = np.nan
    pipeline, logits = load_stages(file, 8, cuts)
    prompt = list(range(10, 20))
    pipeline.step([(1, 0, prompt, 1)])
    with pytest.raises(StepRejected, match="not finite"):
        pipeline.generate([7] * 100, 1, request=2, chunk=70)
    pipeline.step([(1, len(prompt), [20], 1)])
    pipeline.step([(3, 0, prompt, 1)])
    np.testing.assert_allclose(logits[-1], logits[0], atol=0.02)


def test_erasing_a_sequence_spares_the_prefix_that_another_shares(tmp_path: Path) -> None:
    model = LlamaModel([tiny_gguf("llama", 2, tmp_path)])
    context = LlamaContext(model, ContextSize(256, 2), ContextOptions())
    context.decode_dummy_token(0)
    expected = bytes(context.save(0))
    context.share_kv(0, 1, range(1))
    context.erase_kv(1)
    assert bytes(context.save(0)) == expected
