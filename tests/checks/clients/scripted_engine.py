"""Replaces an executor's process: `python -m tests.checks.clients.scripted_engine FD`.

Each stage passes the tokens on as they are. The last one samples with pxd's own samplers, from
logits that favour the next token of a scripted completion.
"""

import sys
from pathlib import Path
from typing import cast

import numpy as np

from pxd.chat.tokenization.tokenizer import ChatTokenizer
from pxd.executors.backends import Backend
from pxd.executors.kv_cache.offload_thread import OffloadReporter
from pxd.executors.protocol import (
    CacheSize,
    LoadSpec,
    MemoryReport,
    Progress,
    StageInfo,
    StepOutput,
)
from pxd.executors.sampling.numpy_ops import NumpyOps
from pxd.executors.sampling.sampler import Sampler
from pxd.executors.worker.__main__ import serve
from pxd.executors.worker.engine import Engine
from pxd.executors.worker.step_checks import sample_positions
from pxd.models.describe import describe_files
from pxd.scheduler.capabilities import Capabilities
from pxd.scheduler.sampling import SamplingState
from pxd.wire import Buffer, NewRequest, Step, Tensor
from tests.checks.clients.scripted_completions import completion_for

ASSISTANT_MARKER = b"<|assistant|>"
KV_TOKENS = 1 << 24
CERTAIN = 100.0


class Request:
    """`tokens` are those of the prompt and of the output so far."""

    def __init__(self, sampler: SamplingState) -> None:
        self.tokens: list[int] = []
        self.sampler = sampler
        self.completion: list[int] | None = None
        self.prompt = 0


class ScriptedEngine:
    runner = offload_files = None

    def load(self, spec: LoadSpec, progress: Progress) -> StageInfo:
        model = Path(spec.path)
        self._last = spec.end == describe_files(model).layers
        self._tokenizer = ChatTokenizer.load(model)
        self._vocabulary = self._tokenizer.vocabulary
        self._sampler = Sampler(NumpyOps(), model, len(self._vocabulary.pieces))
        self._session = -1
        self._requests: dict[int, Request] = {}
        progress(1.0)
        return StageInfo(capabilities=Capabilities(kv_tokens=KV_TOKENS))

    def step(self, step: Step, body: Buffer) -> StepOutput:
        if step.session != self._session:
            self._session = step.session
            self._requests.clear()
        for number in step.releases:
            self._requests.pop(number, None)
        for new_request in step.new_requests:
            self._requests[new_request.request] = self._open(new_request)
        tokens = np.frombuffer(body, "<i4" if step.tensor.dtype == "i32" else "<f4")
        if not self._last:
            return Tensor("f32", (len(tokens), 1)), tokens.astype("<f4").tobytes()
        begin = 0
        for row in step.rows:
            end = begin + row.count
            self._requests[row.request].tokens[row.position :] = map(int, tokens[begin:end])
            begin = end
        num_samples = sample_positions(step.rows)
        wanted = [self._next(self._requests[number]) for number, _ in num_samples]
        samplers = [self._requests[number].sampler for number, _ in num_samples]
        if not wanted:
            return ()
        requests, positions = zip(*num_samples, strict=True)
        logits = np.zeros((len(wanted), len(self._vocabulary.pieces)), np.float32)
        logits[range(len(wanted)), wanted] = CERTAIN
        return tuple(self._sampler.sample(logits, samplers, positions, requests))

    def _open(self, new_request: NewRequest) -> Request:
        return Request(self._sampler.open(new_request))

    def _next(self, request: Request) -> int:
        if request.completion is None:
            pieces = [self._vocabulary.piece(token) for token in request.tokens]
            # After a failure elsewhere, the output so far follows. Some prompts are no chats.
            said = pieces[::-1].index(ASSISTANT_MARKER) if ASSISTANT_MARKER in pieces else 0
            request.prompt = len(pieces) - said
            prompt = b"".join(pieces[: request.prompt]).decode(errors="replace")
            request.completion = self._tokenizer.encode_text(completion_for(prompt))
        said = len(request.tokens) - request.prompt
        return [*request.completion, self._vocabulary.eos[0]][min(said, len(request.completion))]

    def resize(self, _kv_bytes: int, _attention_bytes: int) -> CacheSize:
        return CacheSize(KV_TOKENS)

    def measure_steps(self, info: StageInfo, _budget: int) -> StageInfo:
        return info

    def skip_to(self, layer: int) -> None:
        """It runs no layers."""

    def probe(self) -> StepOutput:
        return Tensor("f32", (2, 1)), bytes(8)

    def memory(self) -> MemoryReport:
        return MemoryReport(requests=len(self._requests))


class ScriptedBackend(Backend):
    def engine(self, _report: OffloadReporter = lambda _: None) -> Engine:
        return cast(Engine, ScriptedEngine())


if __name__ == "__main__":
    sys.exit(serve(int(sys.argv[1]), ScriptedBackend("mlx")))
