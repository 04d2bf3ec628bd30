"""Runs the steps of one pipeline stage, on any backend.

A step is a batch from the pipeline's scheduler (the head), with a row of tokens for each request.
Its `body` has the inputs: token ids on the first stage, hidden states on the others. The engine
validates the step, updates the KV cache, and has the `ModelRunner` run it. It returns hidden states
or, on the last stage, sampled tokens.

A row that starts before its request's end means that draft tokens were rejected, so the engine
rolls them back. A session's first step comes from a new scheduler, so the engine drops all requests
and cached blocks. It rejects the other steps of a session whose KV it does not hold.

*State* is what recurrent or sliding-window layers keep per request, beside KV. A *checkpoint* is a
copy of it for the prefix cache. The MTP (multi-token prediction) head is a layer that makes drafts.

Invariants:
- `_validate_step` changes nothing.
- A step that fails after that ends its requests. They lose their KV too, unless the pass has
  completed, and only others' results are not finite.
- Blocks are read for offloading before `KVCache.open` reassigns them.

`tests/worker/test_engine.py` and `tests/backends/contract/test_steps.py` test rejected
and failed steps.
"""

import copy
import logging
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import cast

from msgspec.structs import replace

from pxd.executors.offload_files import SlotFiles
from pxd.executors.protocol import (
    CacheSize,
    CacheTarget,
    ExecutorError,
    LoadSpec,
    MemoryReport,
    Progress,
    StageInfo,
    StepOutput,
    StepRejected,
)
from pxd.executors.step_errors import NotFinite, classify_step_error
from pxd.scheduler.blocks import FIRST_CHECKPOINT_BLOCK, blocks_for
from pxd.scheduler.placeholders import fill_placeholders
from pxd.units import cdiv
from pxd.wire import Buffer, CacheLimits, Drafts, DType, Row, Step, Tensor
from pxd.worker.async_decode import AsyncDecoder, open_async_decoder
from pxd.worker.batch_images import BatchImages, ImageEmbeddings
from pxd.worker.checks.fast_paths import fast_paths, reset_fast_paths, use_fast_path
from pxd.worker.checks.probe import build_probe_step, build_prompt_step
from pxd.worker.draft_rollback import DraftRollback, Replay
from pxd.worker.kv_cache.budget import CacheBudget
from pxd.worker.kv_cache.offload import KVOffloader, open_offloader
from pxd.worker.kv_cache.offload_thread import OffloadReporter
from pxd.worker.kv_cache.state_checkpoints import StateCheckpoints
from pxd.worker.mtp import Drafter, open_drafter
from pxd.worker.prepared_step import PreparedStep, predict_next_step
from pxd.worker.request_state import RequestState
from pxd.worker.runner import ForwardBatch, KVCache, ModelRunner, StatefulKVCache
from pxd.worker.sampling.sampler import Sampler
from pxd.worker.step_checks import (
    check_copies,
    check_draft_tokens,
    check_finite,
    check_hidden_states,
    check_images,
    check_max_len,
    check_mtp_rows,
    check_output_size,
    check_rows,
    check_tokens,
    unique_request_ids,
)
from pxd.worker.step_drafts import run_mtp
from pxd.worker.step_sampling import StepSampling
from pxd.worker.step_size import StepProfile, max_step_samples, profile_steps

log = logging.getLogger(__name__)

LoadRunner = Callable[[LoadSpec, Progress], ModelRunner]
"""Loads a stage. Raises `ExecutorError` with a reason that a person can act on."""


def _input_format(runner: ModelRunner) -> tuple[DType, int]:
    """The dtype of a stage's inputs, and their width unless they are token ids."""
    dtype = runner.config.hidden_dtype
    return ("i32", 0) if runner.config.first else (dtype, runner.input_width(dtype))


class Engine:
    """Runs one stage inside the worker process. Not thread-safe: one thread calls everything."""

    def __init__(self, load_runner: LoadRunner, report: OffloadReporter = lambda _: None) -> None:
        """`report` is called from another thread, whenever offloaded blocks have been copied."""
        self._load_runner = load_runner
        self._report = report
        self.runner: ModelRunner | None = None
        self._requests: dict[int, RequestState] = {}
        self._last_samples: dict[int, int | None] = {}  # what each request's placeholder means
        self._prepared: PreparedStep | None = None
        self._draft_rollback = DraftRollback()
        self.encoded_images: dict[bytes, ImageEmbeddings] = {}
        """Encodings by `ImageSpan.digest`. `ImageThread` adds and evicts them as the head says."""
        self._offloader: KVOffloader | None = None
        self._async_decoder: AsyncDecoder | None = None
        self._mtp: Drafter | None = None
        self._session: int | None = None  # whose KV the cache holds
        self._cache_limits: CacheLimits | None = None
        self._cache_generation = 0
        self._step_profile = StepProfile(limit=0)
        self._step_bytes = 0  # without those of the layout

    def load(self, spec: LoadSpec, progress: Progress) -> StageInfo:
        """Load layers, once. Raises `ExecutorError`, after which another load may be tried."""
        if self.runner is not None:
            raise ExecutorError("this process already holds a stage; start another process")
        reset_fast_paths()  # An earlier load may have failed.
        runner = self._load_runner(spec, progress)
        self.runner = runner
        samples_on_gpu = runner.config.last and not runner.ops.on_cpu
        self._sampler = Sampler(
            runner.ops,
            Path(spec.path),
            runner.config.vocab_size,
            spec.scratch_bytes,
            finds_candidates=not samples_on_gpu or use_fast_path("device-top-k"),
        )
        self._checkpoints = StateCheckpoints(runner.kv_cache, self._requests)
        self._async_decoder = open_async_decoder(runner, self._sampler, self._requests)
        # On a CPU, work for the next step would take a core from the pass that it runs beside.
        has_gpu = runner.config.has_gpu or not runner.ops.on_cpu
        self._runs_ahead = has_gpu and use_fast_path("run-ahead")
        self._prepares_steps = (
            has_gpu and self._async_decoder is None and use_fast_path("prepared-steps")
        )
        self._mtp = open_drafter(runner.config.mtp_head, self._sampler)
        if spec.offload_bytes:
            self._offloader = open_offloader(
                spec, runner.kv_cache, self._checkpoints, self._requests, self._report
            )
        self._budget = CacheBudget(runner.kv_cache, spec.kv_bytes, spec.min_working_bytes)
        self._budget.reserve_for_attention(spec.kv_bytes, spec.layout.attention_bytes)
        return self._build_stage_info(runner, spec.kv_bytes)

    def _build_stage_info(self, runner: ModelRunner, kv_bytes: int) -> StageInfo:
        cache = runner.kv_cache.spec
        files = self.offload_files
        max_mtp_rows = self._mtp.max_rows if self._mtp else 1
        capabilities = replace(
            cache.capabilities,
            state_blocks=cache.checkpoint_blocks if cache.state_bytes else 0,
            offload_slots=files.slots if files else 0,
            slot_bytes=files.slot_bytes if files else 0,
            takes_images=runner.config.takes_images,
            has_mtp=self._mtp is not None,
            runs_ahead=self._runs_ahead,
            max_drafting_requests=min(cache.capabilities.max_drafting_requests, max_mtp_rows),
            cache_generation=self._cache_generation,
        )
        return StageInfo(
            capabilities=capabilities,
            clipped=self._budget.is_clipped(kv_bytes),
            built=cache.built,
            fast_paths=fast_paths(),
        )

    def step(self, step: Step, body: Buffer) -> StepOutput:
        """Run a step. The first one of a new session frees all requests of the previous session.

        Raises `StepRejected`. A step that is rejected before it runs changes nothing, except that
        its `releases` are freed. If it fails while it runs, its requests are dropped.
        """
        runner = self._require_runner()
        if self._async_decoder is not None:
            self._async_decoder.cancel_if_mispredicted(step, body)
        if step.session != self._session:
            if step.previous_step is not None:
                raise StepRejected("session-closed", "its KV cache was emptied")
            self._start_session(runner, step)
        if self._offloader is not None:
            # The head has cached the loaded blocks, even if this step releases their request.
            self._offloader.finish_loads()
        self.release(step.releases)
        self._cache_limits = step.cache_limits
        if step.moves:
            self._move_blocks(runner, dict(step.moves))
        prepared = self._prepared if self._prepared and self._prepared.matches(step) else None
        self._prepared = None
        self._validate_step(runner, step, body, prepared)
        try:
            self._update_cache(runner, step)
            # A step without rows has only bookkeeping, and so no samples or hidden states.
            output: StepOutput = () if runner.config.last else (Tensor("i32", (0,)), b"")
            if step.rows:
                batch = prepared.batch if prepared else self._lay_out(runner, step)
                batch.body = body
                output = self._execute(runner, step, batch)
            if not any(row.num_samples for row in step.rows):
                # Nothing may have been read back, so the next step would get its time and errors.
                runner.config.wait_for_device()
            return output
        except Exception as error:
            lost = self._discard_requests(runner, step, error)
            log.exception("step %d failed", step.step)
            reason = f"{type(error).__name__}: {error}".removesuffix(": ")
            raise StepRejected(classify_step_error(error), reason, lost) from error

    def fill_placeholders(self, step: Step, body: Buffer) -> tuple[Step, Buffer]:
        """Return what `step` is to run in the place of a step that `is_ahead`."""
        return fill_placeholders(step, body, self._last_samples)

    def draft_deferred(self) -> dict[int, Drafts]:
        """Make the drafts that the last step has left for after its reply, if there are any."""
        if self._mtp is not None:
            with self._disabling_failed_drafter():
                return self._mtp.draft_deferred()
        return {}

    def get_kept_drafts(self, step: Step) -> dict[int, Drafts]:
        """Return, by request, what the rows of a step that `keeps_drafts` are to verify."""
        self.draft_deferred()
        if self._mtp is None or step.session != self._session:
            return {}
        return {row.request_id: kept for row in step.rows if (kept := self._mtp.get_kept(row))}

    @contextmanager
    def _disabling_failed_drafter(self) -> Iterator[None]:
        try:
            yield
        except Exception:
            log.exception("the MTP head failed and is now disabled")
            self._mtp = None

    def release(self, request_ids: Collection[int]) -> None:
        """Free requests; unknown ones are ignored."""
        for request_id in request_ids:
            self._requests.pop(request_id, None)
            self._last_samples.pop(request_id, None)
            self._draft_rollback.remove(request_id)
            if self._mtp is not None:
                self._mtp.forget(request_id)
        if request_ids and self.runner is not None:
            self._cancel_next_step()
            self.runner.kv_cache.free(request_ids)

    def resize(self, kv_bytes: int, attention_bytes: int = 0) -> CacheSize:
        """Fit the KV cache to a budget, as far as free memory and the head's steps allow by now.
        Call it again while the result is `clipped` or `shrinking`.

        After an error, the stage has to be loaded again.
        """
        if self.runner is None:
            raise ExecutorError("no layers are loaded")
        self._cancel_next_step()
        self._draft_rollback.flush_backend_states(self.runner.kv_cache)
        cache = self.runner.kv_cache
        before = cache.spec
        self._budget.reserve_for_attention(kv_bytes, attention_bytes)
        size = self._budget.resize(kv_bytes, self._cache_limits)
        if cache.spec != before:
            self._checkpoints.drop_excess()
            self._release_requests_beyond(cache, cache.spec.num_blocks)
        step_bytes = self._step_bytes + self._budget.attention_bytes
        return replace(size, step_tokens=self._step_profile.max_tokens(step_bytes))

    def _release_requests_beyond(self, cache: KVCache, num_blocks: int) -> None:
        """Free requests with blocks beyond a shrunken pool, in case their releases were lost."""
        for request_id in list(self._requests):
            if max(cache.block_table(request_id), default=0) >= num_blocks:
                self.release([request_id])

    def rebuild(self, target: CacheTarget) -> StageInfo:
        """Replace a KV cache that cannot be resized with an empty one. The weights stay loaded, and
        further steps of the current session are rejected.

        Raises:
            ExecutorError: The stage has to be loaded again.
        """
        runner = self.runner
        if runner is None or runner.config.rebuild_cache is None:
            raise ExecutorError("there is no KV cache to rebuild")
        self._end_session(runner)
        self.runner = None  # If this fails, no step may reach the cache that it has freed.
        self._mtp = None  # Its head may be freed with the cache.
        runner.config.rebuild_cache(target)
        self._mtp = open_drafter(runner.config.mtp_head, self._sampler)
        self.runner = runner
        self._cache_generation += 1
        self._checkpoints = StateCheckpoints(runner.kv_cache, self._requests)
        if self._offloader is not None:
            self._offloader.attach(runner.kv_cache, self._checkpoints)
        return self._build_stage_info(runner, target.kv_bytes)

    def skip_to(self, layer: int) -> None:
        """Run only layers [layer, end) in later steps, and refuse the current session.

        The skipped layers stay loaded; `layer` = start runs them again. Offloaded blocks are valid
        only for the `layer` that stored them; their hashes depend on the pipeline. Raises
        `ExecutorError` if the stage cannot begin there. A first stage never skips.
        """
        if self.runner is None:
            raise ExecutorError("no layers are loaded")
        self.runner.skip_to(layer)
        self._session = None

    def memory(self) -> MemoryReport:
        if self.runner is None:
            return MemoryReport(requests=0)
        cache = self.runner.kv_cache
        held, kept = cache.usage()
        is_lost = self._mtp is None and self.runner.config.mtp_head is not None
        return MemoryReport(
            requests=len(self._requests),
            held=held,
            kept=kept,
            has_lost_drafter=is_lost,
            num_fitting_slots=self._offloader.poll_room() if self._offloader else None,
        )

    def probe(self) -> StepOutput:
        """Run `build_probe_step` like any other step, but isolated from all requests and their KV.
        Raises `StepRejected`."""
        runner = self._require_runner()
        # A shallow copy shares the runner, but gets its own tables of requests below.
        isolated = copy.copy(self)
        self._draft_rollback.flush_backend_states(runner.kv_cache)
        isolated._requests = {}
        isolated._last_samples = {}
        isolated._prepared = None
        isolated._offloader = None
        isolated._draft_rollback = DraftRollback()
        isolated._async_decoder = None
        isolated._mtp = None
        isolated._checkpoints = StateCheckpoints(runner.kv_cache, isolated._requests)
        with runner.kv_cache.scratch() as block, runner.deterministic():
            dtype, width = _input_format(runner)
            return isolated.step(*build_probe_step(dtype, width, block))

    def measure_steps(self, info: StageInfo, budget: int) -> StageInfo:
        """Add to `info` the limits of a step that has `budget` bytes, and those of the layout.

        Call this before the first step, since it clears the KV cache. Raises `StepRejected`.
        """
        runner = self._require_runner()
        # A shallow copy, so that trials neither offload nor change this engine's session.
        trial = copy.copy(self)
        trial._offloader = None
        config = runner.config

        def prefill(count: int) -> None:
            tokens = [token % config.vocab_size for token in range(count)]
            trial._session = None
            try:
                dtype, width = _input_format(runner)
                trial.step(*build_prompt_step(tokens, dtype, width, range(blocks_for(count))))
            except StepRejected as error:
                if error.code != "not-finite":  # which random inputs may cause
                    raise

        self._step_bytes = budget
        total_bytes = budget + self._budget.attention_bytes
        try:
            self._step_profile = profile_steps(runner, total_bytes, prefill)
        finally:
            self._requests.clear()
            runner.kv_cache.clear()
        tokens = self._step_profile.max_tokens(total_bytes)
        capabilities = replace(
            info.capabilities,
            step_tokens=tokens,
            step_samples=max_step_samples(config.vocab_size, budget) if config.last else 0,
            halving_context=config.pair_bytes and cdiv(total_bytes, tokens * config.pair_bytes),
        )
        return replace(info, capabilities=capabilities)

    @property
    def offload_files(self) -> SlotFiles | None:
        return self._offloader.files if self._offloader is not None else None

    def _require_runner(self) -> ModelRunner:
        if self.runner is None:
            raise StepRejected("not-ready", "no layers are loaded")
        return self.runner

    def _cancel_next_step(self) -> None:
        """Give up all work on the next step, as the requests or the cache are about to change."""
        self._prepared = None
        if self._async_decoder is not None:
            self._async_decoder.cancel()

    def _end_session(self, runner: ModelRunner) -> None:
        self._session = self._prepared = None
        self._requests.clear()
        self._last_samples.clear()
        self._draft_rollback.clear()
        self._checkpoints.clear()
        if self._mtp is not None:
            self._mtp.reset()
        runner.kv_cache.clear()

    def _start_session(self, runner: ModelRunner, step: Step) -> None:
        self._end_session(runner)
        if self._offloader is not None:
            self._offloader.report_contents(step)
        self._session = step.session

    def _move_blocks(self, runner: ModelRunner, moves: dict[int, int]) -> None:
        """Move blocks. Raises `StepRejected`, after which the head must begin a new session."""
        kv_moves = {old: new for old, new in moves.items() if old < FIRST_CHECKPOINT_BLOCK}
        is_beyond_cache = max(kv_moves.values(), default=0) >= runner.kv_cache.spec.num_blocks
        if len(set(moves.values())) < len(moves) or is_beyond_cache:
            raise StepRejected("bad-step", "blocks cannot be moved there")
        try:
            if kv_moves:
                runner.kv_cache.move(kv_moves)
        except Exception as error:
            log.exception("blocks could not be moved")
            self._session = None
            raise StepRejected(classify_step_error(error), str(error)) from error
        self._checkpoints.move(moves)

    def _check_rows(self, runner: ModelRunner, step: Step) -> dict[int, int]:
        """Check what needs neither blocks nor inputs. Returns the lengths after the step."""
        config = runner.config
        seq_lens = check_rows(step, self._requests)
        check_draft_tokens(step, self._requests, runner.kv_cache.spec)
        if self._mtp is not None:
            check_mtp_rows(step, self._mtp.max_rows)
        check_images(step, self._requests, config, self.encoded_images)
        check_max_len(seq_lens, config.max_model_len)
        self._checkpoints.check(step, seq_lens)
        check_copies(step, has_offload=self._offloader is not None)
        if step.rows and not config.first:
            dtype = step.tensor.dtype
            # Token ids ("i32") have no width, and the check rejects them.
            check_hidden_states(step, 0 if dtype == "i32" else runner.input_width(dtype))
        if step.rows and not config.last:
            check_output_size(step, config.hidden_bytes)
        return seq_lens

    def _validate_step(
        self, runner: ModelRunner, step: Step, body: Buffer, prepared: PreparedStep | None
    ) -> None:
        """Check that a step, which may come from another node, can run. Raises `StepRejected`."""
        seq_lens = prepared.seq_lens if prepared else self._check_rows(runner, step)
        runner.kv_cache.check(step, seq_lens)
        if step.rows and runner.config.first:
            check_tokens(step, body, runner.config.vocab_size)

    def _update_cache(self, runner: ModelRunner, step: Step) -> None:
        """Offload blocks before they are reused, open new requests, restore their state, roll back
        rejected draft tokens, and save the state after the answers that have ended."""
        final_rows = step.final_rows
        rows = step.rows + final_rows
        self._draft_rollback.flush_backend_states(
            runner.kv_cache, rows, spares_others=runner.config.spares_draft_states(step)
        )
        if self._offloader is not None and step.store is not None:
            self._offloader.store(step, step.store)
        runner.kv_cache.open(step)
        for new_request in step.new_requests:
            sampling = self._sampler.open(new_request) if runner.config.last else None
            self._requests[new_request.request_id] = RequestState.from_new_request(
                new_request, sampling
            )
        self._checkpoints.open(step)
        if self._offloader is not None and step.load is not None:
            self._offloader.load(step, step.load)
        self._roll_back_rejected_drafts(runner, rows)
        self._checkpoints.save(step, final_rows)

    def _roll_back_rejected_drafts(self, runner: ModelRunner, rows: Sequence[Row]) -> None:
        """Bring each request's KV and state to the position at which its row begins."""
        for row in rows:
            replay = self._draft_rollback.replays.pop(row.request_id, None)
            # Without a snapshot, `flush_backend_states` has undone even the accepted tokens.
            must_replay = replay is not None and replay.snapshot is None
            if must_replay or row.position < self._requests[row.request_id].seq_len:
                self._roll_back(runner, row.request_id, row.position, replay)
                self._requests[row.request_id].seq_len = row.position

    def _roll_back(
        self, runner: ModelRunner, request_id: int, length: int, replay: Replay | None
    ) -> None:
        """Shorten a request to `length` tokens, and recompute its state with `replay`, if any."""
        cache = cast(StatefulKVCache, runner.kv_cache)
        if replay is None:
            cache.truncate(request_id, length)
            return
        cache.truncate(request_id, replay.position)
        if replay.snapshot is not None:
            cache.restore(request_id, replay.snapshot)
        if length > replay.position:
            row, inputs, body = replay.build_inputs(request_id, length)
            runner.forward(self._build_batch(runner, [row], inputs, body))
            cache.commit(request_id, replay.position, length)

    def _build_batch(
        self,
        runner: ModelRunner,
        rows: Sequence[Row],
        inputs: Tensor,
        body: Buffer,
        pooled: Collection[int] = (),
    ) -> ForwardBatch:
        tables = [runner.kv_cache.block_table(row.request_id) for row in rows]
        spans = [self._requests[row.request_id].images for row in rows]
        images = BatchImages.from_rows(
            rows, spans, self.encoded_images if runner.config.first else None
        )
        return ForwardBatch.build(rows, tables, inputs, body, pooled, images)

    def _lay_out(self, runner: ModelRunner, step: Step) -> ForwardBatch:
        """Return a step's batch, without its inputs."""
        pooled = {row.request_id for row in step.rows if self._requests[row.request_id].is_pooled}
        batch = self._build_batch(runner, step.rows, step.tensor, b"", pooled)
        batch.for_mtp = self._mtp is not None and step.num_mtp_tokens is not None
        batch.pass_starts = set(step.pass_starts)
        return batch

    def _prepare_next_step(self, runner: ModelRunner, step: Step) -> None:
        """Do for the step after `step` what needs neither its inputs nor its blocks."""
        if (predicted := predict_next_step(step)) is None:
            return
        with suppress(StepRejected):  # If it does come, it is checked again.
            seq_lens = self._check_rows(runner, predicted)
            self._prepared = PreparedStep(predicted, seq_lens, self._lay_out(runner, predicted))
            runner.config.prepare(self._prepared.batch)

    def _execute(self, runner: ModelRunner, step: Step, batch: ForwardBatch) -> StepOutput:
        """Run the forward pass, record the requests' new lengths, and save checkpoints."""
        cache = runner.kv_cache
        sampling = StepSampling(self._sampler, step, self._requests)

        def meanwhile() -> None:
            batch.meanwhile = None
            for row in step.rows:
                request = self._requests[row.request_id]
                request.seq_len = row.position + row.num_tokens
                request.has_state = True
                request.num_draft_tokens = row.num_draft_tokens(request.num_scored)
                cache.commit(row.request_id, row.position, request.seq_len)
            if runner.config.last:
                sampling.prepare()
            if self._prepares_steps:
                self._prepare_next_step(runner, step)
            if runner.config.finds_candidates:
                sampling.prepare_for_candidates()  # Last, as it waits for the grammars' masks.

        batch.meanwhile = meanwhile
        if runner.config.last:
            batch.find_undecided = sampling.find_undecided
            if len(batch.positions) > len(step.rows):
                sampling.prepare()  # There may be several passes, and `meanwhile` joins the last.
        if cache.spec.state_bytes:
            self._draft_rollback.prepare(runner, step, batch, self._requests)
        early_output = (
            self._async_decoder.take_output() if self._async_decoder is not None else None
        )
        output = early_output or runner.forward(batch)
        if batch.meanwhile is not None:
            meanwhile()
        self._checkpoints.save(step, step.rows)
        if runner.config.last:
            results = sampling.sample(output, self._async_decoder)
            sampling.note_last_samples(results, self._last_samples)
            if self._mtp is not None and step.num_mtp_tokens is not None:
                with self._disabling_failed_drafter():
                    run_mtp(runner, self._mtp, step, self._requests, output, results)
            return tuple(results)
        tensor, hidden_states = runner.to_wire(output.values)
        check_finite(step.rows, tensor, hidden_states)
        return tensor, hidden_states

    def _discard_requests(
        self, runner: ModelRunner, step: Step, error: Exception
    ) -> tuple[int, ...]:
        """Drop the requests of a failed step. Returns all those whose KV is lost."""
        self._cancel_next_step()
        cache = runner.kv_cache
        new = (new_request.request_id for new_request in step.new_requests)
        involved = tuple(dict.fromkeys((*unique_request_ids(step.rows + step.final_rows), *new)))
        broken = error.request_ids if isinstance(error, NotFinite) else involved
        intact = [request_id for request_id in involved if request_id not in broken]
        if not cache.spec.capabilities.shares_blocks:
            self.release(intact)  # Their arrays may be one batch with those that are discarded.
        lost = (*broken, *cache.discard(broken))
        self.release(intact)  # Shared blocks have kept their KV, since these were still open.
        for request_id in lost:
            self._requests.pop(request_id, None)
            self._last_samples.pop(request_id, None)
            self._draft_rollback.remove(request_id)
        return lost
