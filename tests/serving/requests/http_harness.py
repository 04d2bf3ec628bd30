"""From HTTP request to tokens and back: real API, ingress, head and stage, the demo's tokenizer.

Only the model is none: it draws the tokens of a script.
"""

import contextlib
import json
from collections.abc import AsyncIterator
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import cache, partial
from importlib.resources import files
from pathlib import Path
from typing import Any

import httpx
import msgspec
import numpy as np
import pytest
import trio

from pxd.api.app import create_app
from pxd.api.http.server import serve
from pxd.chat.tokenization.detokenizer import Vocabulary
from pxd.chat.tokenization.tokenizer import ChatTokenizer
from pxd.executors.protocol import ExecutorDied, LoadSpec, StageInfo
from pxd.machine.process.fork_server import ForkServer
from pxd.scheduler.sampling import SamplingState, sample
from pxd.wire import Buffer, Logprobs, Nack, NewRequest, Sampled, Step
from pxd.worker.sampling.structured_output import GrammarMask, start_mask_server
from tests.api.fakes import FakeDaemon
from tests.scheduler.configs import with_capabilities
from tests.serving.harness import (
    ArithmeticExecutor,
    FakeModels,
    InThisProcess,
    ServingCluster,
    ServingNode,
)

SIZE = 752
"""The demo's vocabulary."""

BOTH = pytest.mark.parametrize("stream", [False, True])


@cache
def demo() -> ChatTokenizer:
    return ChatTokenizer.load(Path(str(files("pxd.models") / "demo")))


class DemoModels(FakeModels):
    async def tokenizer(self, name: str) -> InThisProcess:  # type: ignore[override]
        return InThisProcess(demo())


@dataclass
class Script:
    """What the model samples, what it heard, and how many positions it computed; its process dies
    once, before token `dies_at`.

    From token `hangs_at` on it draws nothing while the gate of its node is closed.
    """

    tokens: list[int]
    dies_at: int = -1
    hangs_at: int = -1
    prompt: int = 0
    new_requests: list[NewRequest] = field(default_factory=list)
    computed: int = 0


class ScriptedExecutor(ArithmeticExecutor):
    """Samples the tokens of a script, and then the end. Log probabilities encode the position."""

    def __init__(self, script: Script, node: ServingNode) -> None:
        super().__init__(node)
        self.script = script

    async def load(self, spec: LoadSpec, progress: object) -> StageInfo:
        return with_capabilities(await super().load(spec, progress), prefix_cache=True)

    def choose(self, request: int, place: int) -> int:
        """The answer's token at a place."""
        tokens = self.script.tokens
        return tokens[place] if place < len(tokens) else demo().vocabulary.eos[0]

    async def step(self, step: Step, body: Buffer) -> Sampled | Nack | tuple[Step, Buffer]:
        result = await super().step(step, body)
        assert isinstance(result, Sampled), result
        script = self.script
        script.new_requests += step.new_requests
        script.computed += sum(row.num_tokens for row in step.rows)
        tokens = []
        for item in result.tokens:
            if item.position <= self.engine.requests[item.request_id].num_scored:
                tokens.append(item)
                continue
            if tokens and step.token_ids and tokens[-1].token != step.token_ids[len(tokens)]:
                # A draft token is rejected. Only a step's single row has any.
                script.computed -= len(result.tokens) - len(tokens)
                break
            script.prompt = script.prompt or item.position
            place = item.position - script.prompt
            if place == script.hangs_at:
                self.node.gate = trio.Event()
                await self.node.gate.wait()
            if place == script.dies_at:
                script.dies_at = -1
                self.die("killed by signal 9")
                raise ExecutorDied("killed by signal 9")
            token = self.choose(item.request_id, place)
            scores = Logprobs(-place / 8, ((token, -place / 8), (demo().vocabulary.eos[0], -9.0)))
            tokens.append(msgspec.structs.replace(item, token=token, logprobs=scores))
        return msgspec.structs.replace(result, tokens=tuple(tokens))


def masks_for(vocabulary: Vocabulary) -> Future[ForkServer]:
    server: Future[ForkServer] = Future()
    server.set_result(start_mask_server(vocabulary))
    return server


@cache
def demo_masks() -> Future[ForkServer]:
    return masks_for(demo().vocabulary)


class Babbler(ScriptedExecutor):
    """Samples at random what its requests' grammars allow."""

    def __init__(self, script: Script, node: ServingNode) -> None:
        super().__init__(script, node)
        self.samplers: dict[int, SamplingState] = {}

    def open(self, step: Step) -> None:
        super().open(step)
        for new_request in step.new_requests:
            mask = GrammarMask(new_request, demo_masks(), SIZE)
            self.samplers[new_request.request_id] = SamplingState(
                new_request.sampling, SIZE, None, mask, new_request.task
            )

    def choose(self, request: int, place: int) -> int:
        logits = np.random.default_rng(place).normal(size=SIZE)
        return sample(logits, self.samplers[request], place)


class Client:
    """Asks one node over HTTP."""

    def __init__(self, http: httpx.AsyncClient, script: Script, cluster: ServingCluster) -> None:
        self._http, self.script, self.cluster = http, script, cluster
        self.node = cluster.nodes["a"]

    async def ask(self, *, stream: bool = False, **fields: Any) -> httpx.Response:
        body = {"messages": [{"role": "user", "content": "go"}], "stream": stream, **fields}
        return await self._http.post("/v1/chat/completions", json=body)

    async def post(self, path: str, **fields: Any) -> httpx.Response:
        return await self._http.post(path, json=fields)

    async def complete(self, **fields: Any) -> httpx.Response:
        return await self._http.post("/v1/completions", json=fields)

    async def answer(self, *, stream: bool, **fields: Any) -> "Answer":
        response = await self.ask(stream=stream, **fields)
        assert response.status_code == 200, response.text
        if not stream:
            choice = response.json()["choices"][0]
            return Answer(
                [choice["message"]["content"]], choice["logprobs"], choice["finish_reason"]
            )
        blocks = response.text.removesuffix("\n\n").split("\n\n")
        *events, done = (block for block in blocks if not block.startswith(":"))
        assert done == "data: [DONE]"
        choices = [json.loads(event.removeprefix("data: "))["choices"][0] for event in events]
        scores = [choice["logprobs"] for choice in choices if choice["logprobs"]]
        return Answer(
            [choice["delta"].get("content", "") for choice in choices],
            {"content": [entry for item in scores for entry in item["content"]], "refusal": None}
            if scores
            else None,
            choices[-1]["finish_reason"],
        )


class Answer(msgspec.Struct):
    pieces: list[str]
    logprobs: dict[str, Any] | None
    finish: str

    @property
    def text(self) -> str:
        return "".join(self.pieces)


@contextlib.asynccontextmanager
async def serving(
    text: str,
    *,
    dies_at: int = -1,
    hangs_at: int = -1,
    executor: type[ScriptedExecutor] = ScriptedExecutor,
) -> AsyncIterator[Client]:
    """A model that answers everything with this text, unless its `executor` does otherwise."""
    script = Script(encode(text), dies_at, hangs_at)
    cluster = ServingCluster("a")
    node = cluster.nodes["a"]
    node.executor_type = partial(executor, script)
    daemon = FakeDaemon()
    async with cluster.running(), trio.open_nursery() as nursery:
        node.ingress.tokenizers = DemoModels()  # type: ignore[assignment]
        daemon.ingress, daemon.render_metrics = node.ingress, node.plane.metrics  # type: ignore[assignment]
        await cluster.ready(cluster.publish("a"))
        url = await nursery.start(
            partial(serve, create_app(daemon), "127.0.0.1", 0, shutdown=daemon.shutdown, grace=0.0)
        )
        async with httpx.AsyncClient(base_url=url, timeout=20) as http:
            yield Client(http, script, cluster)
        nursery.cancel_scope.cancel()


def encode(text: str) -> list[int]:
    tokens: list[int] = demo()._tokenizer.encode(text)
    return tokens
