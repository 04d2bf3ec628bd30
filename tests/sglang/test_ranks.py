"""Two ranks of SGLang against one, and against transformers. Gloo stands for NCCL."""

import json
import signal
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import httpx
import psutil
import pytest

from pxd.backends.sglang.describe import describe
from pxd.backends.sglang.tensor_parallel import SglangAllReduce
from pxd.executors.protocol import ExecutorError, LoadSpec
from pxd.planning.capacity import StageSizes
from pxd.planning.model import ModelCost
from pxd.scheduler.blocks import BLOCK_TOKENS
from tests.backends.families import FAMILIES, LAYERS, Family
from tests.backends.family_matrix import TOLERANCE, cases, difference, text
from tests.e2e.daemons import DEADLINE_S, Daemon, serving_on
from tests.sglang.family_cases import KV_BYTES, loaded, make_reference
from tests.sglang.remote import opened
from tests.sglang.tiny_architectures import TINY_MODELS, get_tiny_models
from tests.support.processes import wait_ended, with_argument

PROMPTS = [text(0, 70), text(1, 5)]


@pytest.mark.parametrize(
    ("family", "cuts", "kinds"),
    [
        pytest.param(FAMILIES["Qwen3"], (), ["sglang"], id="alone"),
        pytest.param(FAMILIES["Qwen3.5, 3.6 MoE"], (3,), ["mlx", "sglang"], id="hybrid after MLX"),
        pytest.param(Family("qwen3_next"), (3,), ["sglang"], id="Qwen3-Next in two stages"),
        pytest.param(TINY_MODELS["deepseek_v2"][0], (3,), ["sglang"], id="DeepSeek V2 in two"),
        pytest.param(get_tiny_models("gemma4_text")[1], (3,), ["sglang"], id="Gemma 4 MoE in two"),
    ],
)
def test_two_tp_ranks_generate_same_tokens_as_one_rank(
    family: Family, cuts: Sequence[int], kinds: Sequence[str], tmp_path: Path
) -> None:
    reference = make_reference(family, tmp_path / "model")
    with loaded(reference.path, cuts, kinds) as pipeline:
        pipeline.start(offload_slots=0)
        expected = [output.tokens for output in pipeline.run(PROMPTS, 8)]
    with loaded(reference.path, cuts, kinds, num_gpus=2) as pipeline:
        pipeline.start(offload_slots=0)
        assert [output.tokens for output in pipeline.run(PROMPTS, 8)] == expected
        for case, error in cases(reference, pipeline, 3 * BLOCK_TOKENS - 2):
            assert error < TOLERANCE, case


@pytest.mark.parametrize(
    "family",
    [
        pytest.param(Family("qwen3", {"num_key_value_heads": 1}), id="one KV head"),
        pytest.param(FAMILIES["gpt-oss"], id="gpt-oss"),
        pytest.param(FAMILIES["DeepSeek V3, Kimi K2"], id="DeepSeek"),
    ],
)
def test_two_ranks_match_transformers_and_the_planned_kv(family: Family, tmp_path: Path) -> None:
    reference = make_reference(family, tmp_path / "model")
    description = describe(reference.path)
    fields = set(ModelCost.__struct_fields__) & set(description.__struct_fields__)
    cost = ModelCost(**{name: getattr(description, name) for name in fields})
    block_bytes = StageSizes(cost, BLOCK_TOKENS).on_gpus(2).min_kv_bytes(0, LAYERS)
    with loaded(reference.path, (), ["sglang"], num_gpus=2) as pipeline:
        capabilities = pipeline.infos[0].capabilities
        assert capabilities.slot_bytes == block_bytes
        assert capabilities.kv_tokens == KV_BYTES // block_bytes * BLOCK_TOKENS
        pipeline.start(prefill_chunk=40, offload_slots=0)
        for prompt, output in zip(PROMPTS, pipeline.run(PROMPTS, 3), strict=True):
            assert difference(reference, prompt, output) < TOLERANCE


def without_sums() -> None:
    SglangAllReduce.connect = lambda *_: None


@pytest.mark.parametrize(
    ("num_gpus", "reason"),
    [
        pytest.param(2, "differ from those of transformers", id="wrong sums"),
        pytest.param(3, "cannot divide it among 3 GPUs", id="unequal shares"),
    ],
)
def test_load_fails_on_broken_all_reduce_or_indivisible_gpu_count(
    num_gpus: int, reason: str, tmp_path: Path
) -> None:
    path = make_reference(FAMILIES["Qwen3"], tmp_path / "model").path
    spec = LoadSpec(path=str(path), start=0, end=3, kv_bytes=KV_BYTES, num_gpus=num_gpus)
    with pytest.raises(ExecutorError, match=reason), opened([spec], prepare=[without_sums]):
        pass


def find_ranks(daemon: Daemon) -> list[psutil.Process]:
    [second] = with_argument(daemon.children(), "pxd.backends.sglang.rank_runner")
    return [second.parent(), second]


def stream_logprobs(
    daemon: Daemon, victim: psutil.Process | None = None, how: int = 0
) -> list[float]:
    """Send the signal `how` to `victim` at the first token."""
    body = {"prompt": PROMPTS[0], "max_tokens": 60, "ignore_eos": True}
    body |= {"temperature": 0, "logprobs": 0, "stream": True}
    logprobs: list[float] = []
    with httpx.stream(
        "POST", f"{daemon.url}/v1/completions", json=body, timeout=DEADLINE_S
    ) as response:
        for line in response.raise_for_status().iter_lines():
            if line.startswith("data: {"):
                [choice] = json.loads(line.removeprefix("data: "))["choices"]
                logprobs += choice["logprobs"]["token_logprobs"] if choice["logprobs"] else []
            if logprobs and victim:
                victim.send_signal(how)
                victim = None
    return logprobs


def test_an_answer_continues_after_either_rank_dies_or_hangs(tmp_path: Path) -> None:
    path = make_reference(FAMILIES["Qwen3"], tmp_path / "model").path
    half = "--max-layers", str(LAYERS // 2)
    tp = "--executor", "sglang", "--devices", "cpu,cpu", "--tp", "2", "--memory", "4"
    with ExitStack() as stack:
        pc = Daemon(tmp_path, "pc", *half, *tp, "--model", str(path))
        stack.callback(pc.end)
        mac = Daemon(tmp_path, "mac", *half, "--memory", "1", join=pc.ticket())
        stack.callback(mac.end)
        status = pc.wait_status(serving_on(2), "both serve")
        assert [len(node["devices"]) for node in status["nodes"]] == [1, 1]
        expected = stream_logprobs(pc)
        sockets = (each for rank in find_ranks(pc) for each in rank.net_connections())
        assert {each.laddr.ip for each in sockets} == {"127.0.0.1"}

        faults = (0, signal.SIGKILL), (1, signal.SIGKILL), (1, signal.SIGSTOP)
        for count, (rank, how) in enumerate(faults, 1):
            ranks = find_ranks(pc)
            assert stream_logprobs(pc, ranks[rank], how) == pytest.approx(expected, abs=TOLERANCE)
            assert pc.log.count("resumed after a failure") == count
            assert not wait_ended(ranks, DEADLINE_S)
            # So many failures would be a reason to do without it.
            assert pc.pxd("resume", "pc").returncode == 0
