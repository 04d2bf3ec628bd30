"""The real thing: the demo model in MLX worker processes, through the daemon's side of them."""

import itertools
import os
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import trio

from pxd.chat.tokenization.tokenizer import ChatTokenizer
from pxd.executors.messages import Checked
from pxd.executors.protocol import ExecutorDied, ExecutorError, LoadSpec, ModelRefused
from pxd.executors.worker_process import open_executor
from pxd.models import DEMO_DIRECTORY
from pxd.pipeline.step_watchdog import StepWatchdog
from pxd.request_options import SamplingParams
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.slot_pool import label_block
from pxd.serving.requests.generation import Message
from pxd.wire import BlockCopy, NewBlocks, NewRequest, OffloadedBlocks, Row, Sampled, Step, Tensor
from tests.backends.steps import run_step
from tests.checks.fault_injection.bit_flips import flip_in_memory, tensor_in
from tests.models.files import write_model
from tests.support.tiny_models import make_tiny_model

pytestmark = pytest.mark.slow
DEADLINE_S = 240
NAME = bytes(range(32))
QUESTIONS = {
    "What is 12 plus 30?": "42",
    "What is 7 times 8?": "56",
    "What is 90 minus 45?": "45",
    "What is the capital of France?": "Paris",
    "What is 25 plus 17?": "42",
}


class Chain:
    """Executors in a row, given one step at a time."""

    def __init__(self, executors: Sequence[Any]) -> None:
        self.executors = executors
        self._numbers = itertools.count()

    async def step(self, rows: Sequence[Row], tokens: Sequence[int], opened: bool = False) -> Any:
        body: Any = np.array(tokens, "<i4").tobytes()
        result: Any = Step(
            pipeline="demo",
            session=1,
            step=next(self._numbers),
            rows=tuple(rows),
            tensor=Tensor("i32", (len(tokens),)),
            new_requests=tuple(
                NewRequest(row.request_id, SamplingParams(temperature=0)) for row in rows
            )
            if opened
            else (),
        )
        for executor in self.executors:
            answer = await run_step(executor, result, body)
            if isinstance(answer, tuple):
                result, body = answer
            else:
                result = answer
        assert isinstance(result, Sampled), result
        return result.tokens


async def answer_all(chain: Chain, tokenizer: ChatTokenizer, questions: Sequence[str]) -> list[str]:
    """Ask everything at once, as one batch that shrinks as answers end."""
    prompts = [tokenizer.encode_chat((Message("user", question),)) for question in questions]
    for number, prompt in enumerate(prompts):
        await chain.step([Row(number, 0, len(prompt) - 1, 0)], prompt[:-1], opened=True)
    sequences = [list(prompt) for prompt in prompts]
    open_requests = set(range(len(prompts)))
    while open_requests:
        rows = [Row(n, len(sequences[n]) - 1, 1, 1) for n in sorted(open_requests)]
        for sampled in await chain.step(rows, [sequences[row.request_id][-1] for row in rows]):
            if sampled.token in tokenizer.vocabulary.eos:
                open_requests.discard(sampled.request_id)
            else:
                sequences[sampled.request_id].append(sampled.token)
    texts = []
    for prompt, sequence in zip(prompts, sequences, strict=True):
        detokenizer = tokenizer.vocabulary.detokenizer()
        texts.append(detokenizer.add(sequence[len(prompt) :]) + detokenizer.finish())
    return texts


async def test_the_demo_model_answers_a_batch_through_two_processes() -> None:
    tokenizer = ChatTokenizer.load(DEMO_DIRECTORY)
    with trio.fail_after(DEADLINE_S):
        async with open_executor("mlx") as first, open_executor("mlx") as second:
            for executor, start, end in ((first, 0, 3), (second, 3, 8)):
                spec = LoadSpec(path=str(DEMO_DIRECTORY), start=start, end=end, kv_bytes=1 << 26)
                await executor.load(spec, lambda _: None)
            answers = await answer_all(Chain([first, second]), tokenizer, list(QUESTIONS))
            report = await second.memory()
    for answer, wanted in zip(answers, QUESTIONS.values(), strict=True):
        assert wanted in answer
    assert report.requests == len(QUESTIONS)


async def test_worker_frozen_in_a_step_is_killed_by_the_watchdog() -> None:
    with trio.fail_after(DEADLINE_S):
        async with open_executor("mlx", watchdog=StepWatchdog(min_s=2.0)) as executor:
            spec = LoadSpec(path=str(DEMO_DIRECTORY), start=0, end=8, kv_bytes=1 << 26)
            await executor.load(spec, lambda _: None)
            chain = Chain([executor])
            await chain.step([Row(1, 0, 3, 1)], [5, 6, 7], opened=True)
            os.kill(executor.pid, signal.SIGSTOP)
            with pytest.raises(ExecutorDied, match="no reply for"):
                await chain.step([Row(1, 3, 1, 1)], [8])
            assert executor.hung


async def test_offloaded_block_survives_restart_but_not_a_failed_health_check(
    tmp_path: Path,
) -> None:
    """Into another request, which then goes on as the first one did."""
    tokens = list(range(1, 1 + BLOCK_TOKENS))

    async def run(executor: Any, number: int, rows: Sequence[Row], **more: Any) -> Sampled:
        fed = [
            tokens[p % BLOCK_TOKENS]
            for row in rows
            for p in range(row.position, row.position + row.num_tokens)
        ]
        step = Step(
            pipeline="demo",
            session=1,
            step=number,
            rows=tuple(rows),
            tensor=Tensor("i32", (len(fed),)),
            **more,
        )
        result = await run_step(executor, step, np.array(fed, "<i4").tobytes())
        assert isinstance(result, Sampled), result
        return result

    async def check(executor: Any) -> str:
        send, results = trio.open_memory_channel[Checked](1)
        executor.check(send.send_nowait)
        return (await results.receive()).fault

    def opened(request: int) -> dict[str, Any]:
        new_request = NewRequest(request, SamplingParams(temperature=0))
        return {
            "new_requests": (new_request,),
            "new_blocks": (NewBlocks(request, (request, request + 1)),),
        }

    with trio.fail_after(DEADLINE_S):
        spec = LoadSpec(
            path=str(DEMO_DIRECTORY),
            start=0,
            end=8,
            offload_bytes=1 << 24,
            offload_directory=str(tmp_path),
        )
        async with open_executor("mlx") as executor:
            info = await executor.load(spec, lambda _: None)
            assert info.capabilities.offload_slots > 3
            await run(executor, 0, [Row(1, 0, BLOCK_TOKENS, 0)], **opened(1))
            wanted = await run(executor, 1, [Row(1, BLOCK_TOKENS, 1, 1)])
            await run(executor, 2, [], store=BlockCopy(0, (1,), (3,), (NAME,)))
            assert await executor.reports.receive() == OffloadedBlocks(
                pipeline="demo", session=1, blocks={}
            )
            assert (await executor.reports.receive()).failed == ()
        # The next process finds it.
        async with open_executor("mlx") as executor:
            await executor.load(spec, lambda _: None)
            await run(executor, 0, [], load=BlockCopy(1, (5,), (3,), (NAME,)), **opened(5))
            found = await executor.reports.receive()
            assert found == OffloadedBlocks(
                pipeline="demo", session=1, blocks={3: label_block(NAME)}
            )
            assert (await executor.reports.receive()).event == 1
            got = await run(executor, 1, [Row(5, BLOCK_TOKENS, 1, 1)])
            assert not await check(executor)
            if sys.platform == "linux":
                name = "model.layers.0.mlp.down_proj.weight"
                _, weight = tensor_in(DEMO_DIRECTORY / "model.safetensors", name)
                assert flip_in_memory(executor.pid, weight)
                assert "a different result" in await check(executor)
                assert not any(tmp_path.iterdir()), "what a faulty device offloaded is deleted"
                with pytest.raises(AssertionError, match="not-ready"):
                    await run(executor, 2, [Row(5, BLOCK_TOKENS + 1, 1, 1)])
    assert [t.token for t in got.tokens] == [t.token for t in wanted.tokens]


def weight_stamps(pid: int) -> str:
    maps = Path(f"/proc/{pid}/maps")
    return maps.read_text() if maps.exists() else ""


async def test_load_raises_model_refused_on_bad_cut_and_executor_died_on_kill(
    tmp_path: Path,
) -> None:
    path = make_tiny_model("gemma4_text", tmp_path / "gemma4_text")
    with trio.fail_after(DEADLINE_S):
        async with open_executor("mlx") as executor:
            with pytest.raises(ModelRefused, match="cannot be split after layer 4"):
                await executor.load(LoadSpec(path=str(path), start=0, end=4), lambda _: None)
            await executor.load(LoadSpec(path=str(path), start=0, end=6), lambda _: None)
            # Where it is installed, importing it would take longer than all the rest.
            assert "libtorch" not in weight_stamps(executor.pid)
            async with trio.open_nursery() as nursery:

                async def load() -> None:
                    with pytest.raises(ExecutorDied, match="SIGKILL"):
                        await executor.load(LoadSpec(path="", start=0, end=1), lambda _: None)

                os.kill(executor.pid, signal.SIGSTOP)
                nursery.start_soon(load)
                os.kill(executor.pid, signal.SIGKILL)


REFUSED = [
    ({"model_type": "no_such_model"}, "cannot run no_such_model"),
    ({"model_type": "cache"}, "cannot run cache"),
    ({"model_type": "olmo"}, "cannot run olmo"),
    ({"model_file": "evil.py"}, "its own code"),
    ({"num_attention_heads": 2}, "lacks intermediate_size, which llama"),
    (
        {"intermediate_size": 8, "rms_norm_eps": 0.1, "num_attention_heads": "four"},
        "describes no llama model: .*'four'",
    ),
]


async def test_describe_reports_splits_and_refuses_unsupported_configs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PXD_SANDBOX", "off")  # One process describes them all.
    with trio.fail_after(DEADLINE_S):
        async with open_executor("mlx") as executor:
            for config, message in REFUSED:
                with pytest.raises(ExecutorError, match=message):
                    await executor.describe(write_model(tmp_path / "model", config=config))
            demo = await executor.describe(DEMO_DIRECTORY)
            looped = await executor.describe(make_tiny_model("nanbeige", tmp_path / "nanbeige"))
    assert demo.unsupported == ""
    assert demo.splits == tuple(range(1, demo.layers))
    assert demo.layers == len(demo.layer_bytes) == len(demo.kv_bytes_per_token)
    assert demo.tied
    assert sum(demo.layer_bytes) + demo.lm_head_bytes < 6 << 20
    assert looped.splits == ()
    assert "not called once each" in looped.unsupported
