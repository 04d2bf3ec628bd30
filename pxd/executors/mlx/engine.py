"""Runs the steps of one stage on MLX, and keeps the KV caches of its requests."""

import copy
import logging
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import mlx.core as mx
from mlx_lm.utils import maybe_set_recommended_wired_limit

from pxd.engine.blocks import BLOCK_TOKENS, blocks_for
from pxd.executors.checkpoints import explained, read_checkpoint
from pxd.executors.kv_offload import KVOffloader
from pxd.executors.kv_offload_storage import Report
from pxd.executors.mlx.batching_trial import dummy_inputs, supports_batches, supports_speculation
from pxd.executors.mlx.checksums import checksum, weights_of
from pxd.executors.mlx.kv_blocks import open_offload
from pxd.executors.mlx.loader import load_stage
from pxd.executors.mlx.measure import free_memory, wired_limit
from pxd.executors.mlx.ops import MlxOps
from pxd.executors.mlx.passes import Passes, parts_of
from pxd.executors.mlx.prefix_cache import PrefixStore, can_share_prefixes
from pxd.executors.mlx.request_caches import (
    Request,
    can_truncate,
    drop,
    take_back,
)
from pxd.executors.mlx.split import cache_token_bytes
from pxd.executors.mlx.stage import Caches, MlxStage
from pxd.executors.mlx.tensors import from_wire, mlx_dtype, to_wire
from pxd.executors.protocol import (
    ExecutorError,
    LoadSpec,
    MemoryReport,
    Progress,
    StageInfo,
    StepOutput,
    StepRejected,
)
from pxd.executors.sampler import Sampler
from pxd.executors.self_check import probe_step
from pxd.executors.stage_memory import ADVICE, check_fits, kv_cache_budget
from pxd.executors.step_checks import (
    check_capacity,
    check_copies,
    check_draft_tokens,
    check_hidden,
    check_output,
    check_rows,
    check_tokens,
    requests_of,
)
from pxd.executors.step_errors import code_of
from pxd.wire import ActivationQuant, Buffer, Row, Step, Tensor, scored_tokens

log = logging.getLogger("pxd.executors.mlx")

CLEAR_CACHE_STEPS = 256


class MlxEngine:
    """Implements `pxd.executors.protocol.Engine`. Call everything in one thread."""

    def __init__(self, report: Report = lambda _: None) -> None:
        """`report` is called from another thread for every second-tier copy."""
        self._report = report
        self._requests: dict[int, Request] = {}
        self._prefixes: PrefixStore | None = None
        self._offload: KVOffloader[Request] | None = None
        self._session = -1
        self._passes: Passes | None = None
        self._can_rollback = False
        self._kv_tokens: int | None = None
        self._layers = 0, 0
        self._hidden_bytes = 0
        self._quant: ActivationQuant | None = None
        self._steps = 0
        self._weights: dict[str, mx.array] = {}

    def load(self, spec: LoadSpec, progress: Progress) -> StageInfo:
        """Load layers, once. Raises `ExecutorError`, after which another load may be tried."""
        if self._passes is not None:
            raise ExecutorError("this process already holds a stage; start another process")
        checkpoint = read_checkpoint(spec)
        maybe_set_recommended_wired_limit()
        with explained(spec):
            loaded = load_stage(
                Path(spec.path),
                checkpoint,
                spec.start,
                spec.end,
                progress,
                lambda needed: check_fits(needed, free_memory(), _advice()),
            )
        batching = supports_batches(loaded.stage, loaded.dtype)
        mx.clear_cache()
        caches = _used_caches(loaded.stage, loaded.dtype)
        # Counting sliding windows in full promises too little, but holds for any mix of requests.
        token_bytes = sum(cache_token_bytes(cache) for cache in caches)
        kv_bytes = kv_cache_budget(
            spec.kv_bytes, free_memory(), token_bytes * BLOCK_TOKENS, _advice()
        )
        self._layers = spec.start, spec.end
        self._weights, self._dtype = weights_of(loaded.stage), loaded.dtype
        width = loaded.stage.width(loaded.dtype, incoming=False)
        self._hidden_bytes = width * loaded.dtype.size
        self._passes = Passes(loaded.stage, batching=batching)
        self._sampler = Sampler(MlxOps(), Path(spec.path), loaded.stage.vocabulary)
        if can_share_prefixes(loaded.stage.make_caches()):
            self._prefixes = PrefixStore(self._requests)
        self._can_rollback = can_truncate(caches) and supports_speculation(
            loaded.stage, loaded.dtype
        )
        mx.clear_cache()
        if spec.offload_bytes and self._prefixes is None:
            log.warning("no KV tier: mixed or stateful caches cannot be divided into blocks")
        elif spec.offload_bytes and self._prefixes is not None:
            used = partial(_used_caches, loaded.stage, loaded.dtype)
            self._offload = open_offload(spec, used, self._prefixes, self._requests, self._report)
        kv_tokens = kv_bytes // token_bytes if token_bytes else 1 << 40
        self._kv_tokens = kv_tokens if spec.kv_bytes else None
        return StageInfo(
            kv_tokens=kv_tokens,
            hidden_bytes=self._hidden_bytes,
            prefix_cache=self._prefixes is not None,
            offload_slots=self._offload.slots if self._offload else 0,
            can_rollback=self._can_rollback,
        )

    def step(self, step: Step, body: Buffer) -> StepOutput:
        """Run a step. Raises `StepRejected`; a step that is rejected before it runs changes
        nothing, except that its `releases` are freed."""
        self._follow_session(step)
        self.release(step.releases)
        if self._offload is not None:
            self._offload.put_in_place()
        passes = self._passes
        if passes is None:
            raise StepRejected("not-ready", "no layers are loaded")
        stage = passes.stage
        self._check(stage, step, body)
        if self._offload is not None and step.store is not None:
            self._offload.store(step, step.store)
        self._open(stage, step)
        if self._offload is not None and step.load is not None:
            self._offload.load(step, step.load)
        if not step.rows:
            return () if stage.last else (Tensor("i32", (0,)), b"")
        try:
            return self._run(passes, step, body)
        except Exception as error:
            # After any error, the caches of all requests in the step have an unknown length.
            lost = self._forget(step.rows)
            mx.clear_cache()
            log.exception("step %d failed", step.step)
            start, end = self._layers
            reason = f"layers [{start}, {end}): {type(error).__name__}: {error}"
            raise StepRejected(code_of(error), reason, lost) from error

    def send_as(self, quant: ActivationQuant | None) -> None:
        self._quant = quant

    def skip_to(self, layer: int) -> None:
        if self._passes is None:
            raise ExecutorError("no layers are loaded")
        self._passes.stage.skip_to(layer)
        self._session = -1

    def probe(self) -> StepOutput:
        if self._passes is None:
            raise StepRejected("not-ready", "no layers are loaded")
        stage, apart = self._passes.stage, copy.copy(self)
        apart._requests = {}
        apart._prefixes = apart._offload = apart._quant = apart._kv_tokens = None
        if stage.first:
            return apart.step(*probe_step("i32", 0, 0))
        tensor, _ = to_wire(mx.zeros((1, 1), self._dtype), None)
        return apart.step(*probe_step(tensor.dtype, stage.width(self._dtype, incoming=True), 0))

    def checksums(self) -> Iterator[tuple[str, int]]:
        return ((name, checksum(weight)) for name, weight in self._weights.items())

    def prepare_commit(self) -> Callable[[], int]:
        return self._offload.prepare_commit() if self._offload is not None else lambda: 0

    def release(self, requests: tuple[int, ...]) -> None:
        """Free requests; unknown ones are ignored."""
        known = [self._requests[number] for number in requests if number in self._requests]
        if self._prefixes is not None:
            for request in known:
                self._prefixes.release(request)
        for request in known:
            del self._requests[request.number]
        if known:
            drop(known)

    def _follow_session(self, step: Step) -> None:
        """Forget everything when the head starts a new session."""
        if step.session != self._session:
            self.release(tuple(self._requests))
            if self._prefixes is not None:
                self._prefixes.clear()
            if self._offload is not None:
                self._offload.begin(step)
            self._session = step.session

    def _open(self, stage: MlxStage, step: Step) -> None:
        for new_request in step.new_requests:
            caches, length = stage.make_caches(), 0
            if self._prefixes is not None:
                caches, length = self._prefixes.open(new_request, caches), new_request.cached
            sampler = self._sampler.open(new_request) if stage.last else None
            number = new_request.request
            given = len(scored_tokens(new_request.task))
            self._requests[number] = Request(
                number, sampler, length, given=given, drafts=new_request.drafts, caches=caches
            )
        if self._prefixes is not None:
            self._prefixes.allocation(step)

    def memory(self) -> MemoryReport:
        return MemoryReport(
            requests=len(self._requests),
            held=sum(blocks_for(request.length) for request in self._requests.values()),
            kept=self._prefixes.blocks_kept if self._prefixes is not None else 0,
        )

    def _check(self, stage: MlxStage, step: Step, body: Buffer) -> None:
        lengths = check_rows(step, self._requests)
        check_draft_tokens(step, self._requests, can_rollback=self._can_rollback)
        if self._prefixes is not None:
            self._prefixes.check(step)
        elif any(new_request.cached for new_request in step.new_requests):
            raise StepRejected("bad-step", "this model's caches cannot be shared")
        check_copies(step, has_offload=self._offload is not None)
        if not step.rows:
            return
        if self._kv_tokens is not None:
            check_capacity(step, lengths, self._kv_tokens)
        if stage.first:
            check_tokens(step, body, stage.vocabulary)
        else:
            dtype = step.tensor.dtype
            width = 0 if dtype == "i32" else stage.width(mlx_dtype(dtype), incoming=True)
            check_hidden(step, body, width)
        if not stage.last:
            check_output(step, self._hidden_bytes)

    def _forget(self, rows: tuple[Row, ...]) -> tuple[int, ...]:
        """Drop the requests of `rows` and all that share a batch with them."""
        lost = dict.fromkeys(requests_of(rows))
        for number in list(lost):
            batch = self._requests[number].batch
            if batch is not None:
                lost.update(dict.fromkeys(member.number for member in batch.members))
        for number in lost:
            request = self._requests.pop(number)
            request.batch = request.caches = None
            if self._prefixes is not None:
                self._prefixes.lose(number)
        return tuple(lost)

    def _run(self, passes: Passes, step: Step, body: Buffer) -> StepOutput:
        inputs = from_wire(step.tensor, body)
        for row in step.rows:
            # Positions after a request's own earlier row do not exist yet.
            request = self._requests[row.request]
            take_back(request, row.position)
            request.num_draft_tokens = row.num_draft_tokens(request.given)
        parts = parts_of(step.rows, self._requests)
        done = passes.run(inputs, parts)
        self._steps += 1
        if parts.fills or self._steps % CLEAR_CACHE_STEPS == 0:
            mx.clear_cache()
        if passes.stage.last:
            drawn = sorted(drawn for each in done for drawn in each.tokens(self._sampler))
            return tuple(token for _, tokens in drawn for token in tokens)
        found = [pair for each in done for pair in zip(each.parts, each.hidden, strict=True)]
        found.sort(key=lambda pair: pair[0].begin)
        hidden = [output for _, output in found]
        whole = hidden[0] if len(hidden) == 1 else mx.concatenate(hidden)
        carries = whole.shape[-1] > passes.stage.hidden_size
        # A row has one scale for all columns, but extra values may have a different magnitude.
        return to_wire(whole, None if carries else self._quant)


def _advice() -> str:
    limit = wired_limit()
    if not limit:
        return ADVICE
    return (
        f"macOS lets the GPU use {limit / (1 << 30):.1f} GiB, which "
        f"`sudo sysctl iogpu.wired_limit_mb=…` raises; else {ADVICE}"
    )


def _used_caches(stage: MlxStage, dtype: mx.Dtype) -> Caches:
    """Caches with a few positions, for their shapes and types; nothing is evaluated."""
    caches = stage.make_caches()
    stage.forward(dummy_inputs(stage, 1, 2, dtype), caches)
    return caches
