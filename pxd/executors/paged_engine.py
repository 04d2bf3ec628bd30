"""Runs steps on a stage that stores KV by the head's block numbers, as PyTorch and SGLang do."""

import copy
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Protocol, runtime_checkable

import torch

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.executors.block_tables import BlockTables, TableError
from pxd.executors.kv_offload import KVOffloader, open_offload
from pxd.executors.kv_offload_storage import Report
from pxd.executors.protocol import (
    ExecutorError,
    LoadSpec,
    MemoryReport,
    Progress,
    StageInfo,
    StepOutput,
    StepRejected,
)
from pxd.executors.request_state import Request
from pxd.executors.sampler import Sampler
from pxd.executors.self_check import probe_step
from pxd.executors.step_checks import (
    check_copies,
    check_draft_tokens,
    check_hidden,
    check_output,
    check_rows,
    check_tokens,
    requests_of,
    sample_positions,
)
from pxd.executors.step_errors import NotFinite, code_of
from pxd.executors.torch.ops import TorchOps
from pxd.executors.torch.tensors import to_wire
from pxd.wire import ActivationQuant, Buffer, DType, Row, Step, Tensor, scored_tokens


class PagedStage(Protocol):
    """Loaded layers with `blocks` blocks of KV, for sequences of up to `context` positions. One
    more block, with the number `blocks`, is for self-checks."""

    first: bool
    last: bool
    hidden_size: int
    vocabulary: int
    context: int
    dtype: torch.dtype
    blocks: int

    def forward(
        self, rows: Sequence[Row], tables: Sequence[Sequence[int]], tensor: Tensor, body: Buffer
    ) -> torch.Tensor:
        """Run rows whose blocks are `tables`.

        Returns hidden states ``(positions, hidden)``; the last stage returns logits ``(draws,
        vocabulary)`` in the order of `draws_of`.
        """

    def normed(self) -> torch.Tensor | None:
        """The last stage's hidden states ``(positions, hidden)`` of the latest `forward`, after the
        final norm; None if it does not know them."""

    def copy(self, blocks: Sequence[tuple[int, int]]) -> None:
        """Copy blocks (from, to). All are read before any is overwritten."""

    def repeatable(self) -> AbstractContextManager[None]:
        """Meanwhile, compute in the same way every time."""

    def checksums(self) -> Iterator[tuple[str, int]]:
        """See `Engine.checksums`."""


@runtime_checkable
class ByteStage(Protocol):
    """Extends a stage that can have a second KV tier.

    A block of KV takes `block_bytes` bytes, whose meaning depends on `layout`; with `own_memory`,
    not in the host's memory.
    """

    block_bytes: int
    layout: str
    own_memory: bool

    def read(self, blocks: Sequence[int]) -> Sequence[Buffer]:
        """The bytes of each block, as copies."""

    def write(self, blocks: Sequence[int], data: Sequence[Buffer]) -> None:
        """Fill blocks with bytes that `read` returned earlier."""


@runtime_checkable
class SkippingStage(Protocol):
    """Extends a stage that can leave out its first layers."""

    def skip_to(self, layer: int) -> None:
        """See `Engine.skip_to`."""


Load = Callable[[LoadSpec, Progress], PagedStage]


class _TableBlocks:
    """Implements `pxd.executors.kv_offload.KvBlocks`."""

    def __init__(
        self, stage: ByteStage, tables: BlockTables, requests: Mapping[int, Request]
    ) -> None:
        self.block_bytes, self.layout = stage.block_bytes, stage.layout
        self._stage, self._tables, self._requests = stage, tables, requests

    def owners(self, blocks: Sequence[int]) -> list[tuple[Request | None, int]]:
        return [
            (None if number is None else self._requests[number], place)
            for number, place in self._tables.owners(blocks)
        ]

    def read(self, blocks: Sequence[int]) -> list[Buffer | None]:
        full = [block for block in blocks if self._tables.is_full(block)]
        data = dict(zip(full, self._stage.read(full), strict=True))
        return [data.get(block) for block in blocks]

    def write(self, request: Request, place: int, data: Sequence[Buffer]) -> None:
        end = place + len(data)
        self._stage.write(self._tables.table(request.number)[place:end], data)
        self._tables.written(request.number, place * BLOCK_TOKENS, end * BLOCK_TOKENS)


class PagedEngine:
    """Implements `pxd.executors.protocol.Engine`. Call everything in one thread."""

    def __init__(self, load: Load, log: logging.Logger, report: Report = lambda _: None) -> None:
        """`load` raises `ExecutorError`, after which it may be called again. `report` is called
        from another thread for every second-tier copy."""
        self._load, self._log, self._report = load, log, report
        self._requests: dict[int, Request] = {}
        self._stage: PagedStage | None = None
        self._tables = BlockTables(0)
        self._offload: KVOffloader[Request] | None = None
        self._session = -1
        self._layers = 0, 0
        self._quant: ActivationQuant | None = None

    def load(self, spec: LoadSpec, progress: Progress) -> StageInfo:
        """Load layers, once. Raises `ExecutorError`, after which another load may be tried."""
        if self._stage is not None:
            raise ExecutorError("this process already holds a stage; start another process")
        stage = self._load(spec, progress)
        self._layers = spec.start, spec.end
        self._stage, self._tables = stage, BlockTables(stage.blocks)
        self._sampler = Sampler(TorchOps(torch.device("cpu")), Path(spec.path), stage.vocabulary)
        if spec.offload_bytes:
            self._offload = self._open_offload(stage, spec)
        return StageInfo(
            kv_tokens=stage.blocks * BLOCK_TOKENS,
            hidden_bytes=stage.hidden_size * stage.dtype.itemsize,
            prefix_cache=True,
            offload_slots=self._offload.slots if self._offload is not None else 0,
            can_rollback=True,
            shares_blocks=True,
        )

    def step(self, step: Step, body: Buffer) -> StepOutput:
        """Run a step. Raises `StepRejected`; a step that is rejected before it runs changes
        nothing, except that its `releases` are freed."""
        self._follow_session(step)
        self.release(step.releases)
        if self._offload is not None:
            self._offload.put_in_place()
        stage = self._stage
        if stage is None:
            raise StepRejected("not-ready", "no layers are loaded")
        self._check(stage, step, body)
        try:
            if self._offload is not None and step.store is not None:
                self._offload.store(step, step.store)
            self._open(stage, step)
            if self._offload is not None and step.load is not None:
                self._offload.load(step, step.load)
            if not step.rows:
                return () if stage.last else (Tensor("i32", (0,)), b"")
            return self._run(stage, step, body)
        except Exception as error:
            # After any error, the blocks of all requests in the step have unknown content.
            lost = self._forget(step)
            self._log.exception("step %d failed", step.step)
            start, end = self._layers
            reason = f"layers [{start}, {end}): {type(error).__name__}: {error}"
            raise StepRejected(code_of(error), reason, lost) from error

    def send_as(self, quant: ActivationQuant | None) -> None:
        self._quant = quant

    def skip_to(self, layer: int) -> None:
        if self._stage is None or not isinstance(self._stage, SkippingStage):
            raise ExecutorError("this executor cannot skip layers")
        self._stage.skip_to(layer)
        self._session = -1

    def probe(self) -> StepOutput:
        stage, apart = self._stage, copy.copy(self)
        if stage is None:
            raise StepRejected("not-ready", "no layers are loaded")
        apart._requests, apart._tables = {}, BlockTables(stage.blocks + 1)
        apart._offload = apart._quant = None
        dtype: DType = "i32" if stage.first else "f32"
        with stage.repeatable():
            return apart.step(*probe_step(dtype, stage.hidden_size, stage.blocks))

    def checksums(self) -> Iterator[tuple[str, int]]:
        return self._stage.checksums() if self._stage is not None else iter(())

    def prepare_commit(self) -> Callable[[], int]:
        return self._offload.prepare_commit() if self._offload is not None else lambda: 0

    def release(self, requests: tuple[int, ...]) -> None:
        """Free requests; unknown ones are ignored."""
        for number in requests:
            self._requests.pop(number, None)
        self._tables.release(requests)

    def memory(self) -> MemoryReport:
        return MemoryReport(
            requests=len(self._requests),
            held=self._tables.used,
            kept=self._tables.kept,
        )

    def _follow_session(self, step: Step) -> None:
        """Forget everything when the head starts a new session."""
        if step.session != self._session:
            self._requests.clear()
            self._tables.clear()
            if self._offload is not None:
                self._offload.begin(step)
            self._session = step.session

    def _open_offload(self, stage: PagedStage, spec: LoadSpec) -> KVOffloader[Request] | None:
        if not isinstance(stage, ByteStage):
            self._log.warning("no KV tier: this executor does not support one")
            return None
        blocks = _TableBlocks(stage, self._tables, self._requests)
        return open_offload(spec, blocks, self._requests, self._report, own_memory=stage.own_memory)

    def _check(self, stage: PagedStage, step: Step, body: Buffer) -> None:
        lengths = check_rows(step, self._requests)
        check_draft_tokens(step, self._requests, can_rollback=True)
        too_long = tuple(number for number, length in lengths.items() if length > stage.context)
        if too_long:
            reason = f"requests {too_long} are longer than the model's context of {stage.context}"
            raise StepRejected("bad-step", reason, too_long)
        try:
            self._tables.check(step.new_requests, step.new_blocks, lengths)
        except TableError as error:
            new_requests = tuple(new_request.request for new_request in step.new_requests)
            raise StepRejected("bad-step", str(error), new_requests) from error
        check_copies(step, has_offload=self._offload is not None)
        if not step.rows:
            return
        if not stage.last:
            check_output(step, stage.hidden_size * stage.dtype.itemsize)
        if stage.first:
            check_tokens(step, body, stage.vocabulary)
        else:
            check_hidden(step, body, stage.hidden_size)

    def _open(self, stage: PagedStage, step: Step) -> None:
        copies = self._tables.open(step.new_requests, step.new_blocks)
        if copies:
            stage.copy(copies)
        for new_request in step.new_requests:
            sampler = self._sampler.open(new_request) if stage.last else None
            number = new_request.request
            given = len(scored_tokens(new_request.task))
            self._requests[number] = Request(
                number, sampler, new_request.cached, given=given, drafts=new_request.drafts
            )

    def _forget(self, step: Step) -> tuple[int, ...]:
        opened = tuple(new_request.request for new_request in step.new_requests)
        lost = tuple(dict.fromkeys((*requests_of(step.rows), *opened)))
        for number in lost:
            self._requests.pop(number, None)
            self._tables.lose(number)
        return lost

    def _run(self, stage: PagedStage, step: Step, body: Buffer) -> StepOutput:
        tables = [self._tables.table(row.request) for row in step.rows]
        output = stage.forward(step.rows, tables, step.tensor, body)
        for row in step.rows:
            end = row.position + row.count
            self._tables.written(row.request, row.position, end)
            request = self._requests[row.request]
            request.length, request.num_draft_tokens = end, row.num_draft_tokens(request.given)
        if not stage.last:
            _check_finite(output, step)
            return to_wire(output, self._quant)
        self._pool(stage, step.rows)
        num_samples = sample_positions(step.rows)
        if not num_samples:
            return ()
        samplers = [self._requests[number].sampler for number, _ in num_samples]
        requests, positions = zip(*num_samples, strict=True)
        states = [state for state in samplers if state is not None]
        return tuple(self._sampler.sample(output.cpu(), states, positions, requests))

    def _pool(self, stage: PagedStage, rows: Sequence[Row]) -> None:
        begin = 0
        for row in rows:
            end = begin + row.count
            sampler = self._requests[row.request].sampler
            if sampler is not None and sampler.pool is not None:
                hidden = stage.normed()
                if hidden is not None:
                    sampler.pool.add(hidden[begin:end].float().cpu().numpy(), row.position)
            begin = end


def _check_finite(hidden: torch.Tensor, step: Step) -> None:
    """Raises `NotFinite` for the requests whose hidden states are not finite."""
    finite = torch.isfinite(hidden).all(dim=-1)
    if bool(finite.all()):
        return
    owners = [row.request for row in step.rows for _ in range(row.count)]
    bad = {owner for owner, fine in zip(owners, finite.tolist(), strict=True) if not fine}
    raise NotFinite("the hidden states", tuple(sorted(bad)))
