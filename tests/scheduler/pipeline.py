"""A model of a pipeline that checks every step it is given and answers by arithmetic."""

import dataclasses
import random
from collections.abc import Sequence

from msgspec.structs import replace

from pxd.backends.mlx.cache.block_mirror import BlockMirror
from pxd.request_options import SamplingParams, scored_tokens
from pxd.scheduler.batch import PlannedStep
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.image_cache import ImageJob
from pxd.scheduler.placeholders import fill_placeholders
from pxd.scheduler.requests import EngineRequest
from pxd.scheduler.scheduler import NO_LIMITS, Scheduler
from pxd.scheduler.scheduler_config import StepLimits
from pxd.wire import PLACEHOLDER, ImageSpan, Logprobs, SampledToken
from pxd.worker.kv_cache.block_tables import BlockTables, move_keys

GREEDY = SamplingParams(temperature=0)
EOS = 7


def request(
    number: int,
    tokens: list[int] | range,
    max_new: int,
    *,
    sampling: SamplingParams = GREEDY,
    **more: object,
) -> EngineRequest:
    return EngineRequest(
        request_id=number,
        tokens=list(tokens),
        max_new=max_new,
        sampling=sampling,
        **more,  # type: ignore[arg-type]
    )


def next_token(tokens: list[int]) -> int:
    """Depends on every token before it, so that a wrong prefix makes a wrong answer."""
    value = 17
    for token in tokens:
        value = (value * 31 + token + 1) % 99_991
    return 100 + value


def answer(tokens: list[int] | range, count: int) -> list[int]:
    """What the model generates, were it alone."""
    known = list(tokens)
    for _ in range(count):
        known.append(next_token(known))
    return known[len(list(tokens)) :]


def score(tokens: Sequence[int]) -> Logprobs:
    """The last token's logprob, which depends on all of them."""
    return Logprobs(-next_token(list(tokens)), ())


def sample(number: int, known: list[int], given: tuple[int, ...], *, ends: bool) -> SampledToken:
    token = EOS if ends else next_token(known)
    if len(known) <= len(given):
        token = given[len(known) - 1]
    logprobs = score([*known, token]) if given else None
    return SampledToken(number, len(known), token, logprobs=logprobs)


class Oracle:
    """Proposes the right tokens for a while, and then wrong ones."""

    def propose(self, tokens: Sequence[int], most: int) -> list[int]:
        dice = random.Random(tokens[-1])
        count, right = dice.randint(0, most), dice.randint(0, most)
        wrong = [dice.choice([0, EOS])] * count
        return [*answer(list(tokens), min(count, right)), *wrong][:count]


class Pipeline:
    """Runs steps in order, as stages do that keep each request's KV in one piece.

    What it holds is the tokens themselves. Insists on gapless positions, known requests, and on
    blocks that hold what the head believes. Draws EOS where `ends` has the length reached.
    """

    def __init__(self, ends: dict[int, int] | None = None, capacity: int | None = None) -> None:
        self.mirror = BlockMirror()
        self.pieces: dict[int, list[int]] = {}
        self.open: dict[int, int] = {}
        self.num_draft_tokens: dict[int, int] = {}
        self.given: dict[int, tuple[int, ...]] = {}
        self.tables: dict[int, list[int]] = {}
        self.ends = ends or {}
        self.capacity = capacity
        self.copied = 0

    def run(self, step: PlannedStep) -> list[SampledToken]:
        self._forget(step)
        moves = dict(step.moves)
        for piece in self.mirror.move(moves):
            del self.pieces[piece]
        self.tables = {r: [moves.get(b, b) for b in table] for r, table in self.tables.items()}
        self.mirror.check(step.new_requests, {k: len(v) for k, v in self.pieces.items()})
        for new_request in step.new_requests:
            assert new_request.request_id not in self.open
            runs = self.mirror.open(new_request)
            number = self.mirror.segment_of(new_request.request_id)
            self.pieces[number] = [
                token
                for run in runs
                for token in self.pieces[run.segment][
                    run.first * BLOCK_TOKENS : (run.first + run.count) * BLOCK_TOKENS
                ]
            ][: new_request.num_cached_tokens]
            assert len(self.pieces[number]) == new_request.num_cached_tokens
            self.copied += new_request.num_cached_tokens
            self.open[new_request.request_id] = number
            self.given[new_request.request_id] = scored_tokens(new_request.task)
            self.tables[new_request.request_id] = []
        for allocation in step.new_blocks:
            self.tables[allocation.request_id] += allocation.blocks
        for piece in (*self.mirror.unassign(step.evicted), *self.mirror.assign(step.new_blocks)):
            del self.pieces[piece]
        self._check_blocks()
        assert self.mirror.num_segments == len(self.pieces)
        return self._compute(step)

    def _forget(self, step: PlannedStep) -> None:
        for request in step.releases:
            self.open.pop(request, None)
            self.num_draft_tokens.pop(request, None)
            self.tables.pop(request, None)
        for piece in self.mirror.release(step.releases):
            del self.pieces[piece]

    def _check_blocks(self) -> None:
        """Nobody's block is somebody else's, and none is beyond what there is."""
        held = [block for table in self.tables.values() for block in table]
        assert len(held) == len(set(held))
        if self.capacity is not None:
            assert all(0 <= block < self.capacity for block in held)

    def _compute(self, step: PlannedStep) -> list[SampledToken]:
        assert sum(row.num_tokens for row in step.rows) == len(step.tokens)
        sampled, offset = [], 0
        for row in step.rows:
            known = self.pieces[self.open[row.request_id]]
            assert 0 <= len(known) - row.position <= self.num_draft_tokens.pop(row.request_id, 0)
            del known[row.position :]
            known.extend(step.tokens[offset : offset + row.num_tokens])
            offset += row.num_tokens
            assert len(known) <= len(self.tables[row.request_id]) * BLOCK_TOKENS
            assert row.num_samples <= row.num_tokens
            for place in range(len(known) - row.num_samples + 1, len(known) + 1):
                ends = self.ends.get(row.request_id) == place
                given = self.given[row.request_id]
                sampled.append(sample(row.request_id, known[:place], given, ends=ends))
            if row.num_samples > 1:
                self.num_draft_tokens[row.request_id] = row.num_samples - 1
        return sampled


class SharingPipeline:
    """Runs steps in order, as stages do that store KV by block number, for requests to share.

    Insists that nobody writes to a block that is in somebody else's table.
    """

    def __init__(self, capacity: int, ends: dict[int, int] | None = None) -> None:
        self.tables = BlockTables(capacity)
        self.content: dict[int, list[int]] = {}
        self.open: dict[int, int] = {}
        self.num_draft_tokens: dict[int, int] = {}
        self.given: dict[int, tuple[int, ...]] = {}
        self.ends = ends or {}

    def run(self, step: PlannedStep) -> list[SampledToken]:
        for request in step.releases:
            self.open.pop(request, None)
            self.num_draft_tokens.pop(request, None)
        self.tables.release(step.releases)
        self.tables.move(dict(step.moves))
        move_keys(self.content, dict(step.moves))
        lengths = {row.request_id: row.position + row.num_tokens for row in step.rows}
        self.tables.check(step.new_requests, step.new_blocks, lengths)
        copies = self.tables.open(step.new_requests, step.new_blocks)
        partial = [
            new.hits[-1] for new in step.new_requests if new.num_cached_tokens % BLOCK_TOKENS
        ]
        assert [source for source, _ in copies] == partial, "nothing else is copied"
        self.content |= {target: self.content[source] for source, target in copies}
        for new_request in step.new_requests:
            assert new_request.request_id not in self.open
            self.open[new_request.request_id] = new_request.num_cached_tokens
            self.given[new_request.request_id] = scored_tokens(new_request.task)
        return self._compute(step)

    def known(self, request: int) -> list[int]:
        """The tokens whose KV is in the request's blocks."""
        blocks = self.tables.table(request)
        return [t for block in blocks for t in self.content.get(block, ())][: self.open[request]]

    def put(self, request: int, begin: int, tokens: Sequence[int]) -> None:
        """Write the request's positions from `begin` on, which are then its last."""
        table = self.tables.table(request)
        for position, token in enumerate(tokens, begin):
            place, offset = divmod(position, BLOCK_TOKENS)
            users = [r for r in self.open if table[place] in self.tables.table(r)]
            assert users == [request], "a shared block is never written to"
            self.content[table[place]] = [*self.content.get(table[place], ())[:offset], token]
        self.open[request] = begin + len(tokens)
        self.tables.mark_written(request, begin, self.open[request])

    def _compute(self, step: PlannedStep) -> list[SampledToken]:
        sampled, offset = [], 0
        for row in step.rows:
            assert (
                0
                <= self.open[row.request_id] - row.position
                <= self.num_draft_tokens.pop(row.request_id, 0)
            )
            self.put(row.request_id, row.position, step.tokens[offset : offset + row.num_tokens])
            offset += row.num_tokens
            known = self.known(row.request_id)
            for place in range(len(known) - row.num_samples + 1, len(known) + 1):
                ends = self.ends.get(row.request_id) == place
                given = self.given[row.request_id]
                sampled.append(sample(row.request_id, known[:place], given, ends=ends))
            if row.num_samples > 1:
                self.num_draft_tokens[row.request_id] = row.num_samples - 1
        return sampled


class FillingPipeline:
    """Fills in placeholders as an engine does, before `pipeline` runs a step."""

    def __init__(self, pipeline) -> None:
        self._pipeline = pipeline
        self.ends = pipeline.ends
        self._last: dict[int, int] = {}

    def run(self, step: PlannedStep) -> list[SampledToken]:
        if step.is_ahead:
            ends = step.placeholder_eos
            samples = {n: None if self._last[n] in ends[n] else self._last[n] for n in ends}
            filled, body = fill_placeholders(*step.to_frame("p", 0), samples)
            tokens = memoryview(body).cast("i").tolist()
            step = dataclasses.replace(step, rows=list(filled.rows), tokens=tokens)
        assert PLACEHOLDER not in step.tokens
        sampled = self._pipeline.run(step)
        self._last |= {sample.request_id: sample.token for sample in sampled}
        return sampled


def image(start: int, count: int, content: int, *, bidirectional: bool = False) -> ImageSpan:
    return ImageSpan(start, count, bytes([content]) * 32, bidirectional=bidirectional)


def seen(tokens: Sequence[int], images: Sequence[ImageSpan]) -> list[int]:
    """The tokens as the model gets them, with the content of images in the place of theirs."""
    values = list(tokens)
    for span in images:
        values[span.start : span.end] = [9000 + span.digest[0]] * span.num_tokens
    return values


class VisionStage:
    """Encodes images as a scheduler says, and puts them into its steps. An encoding takes a byte
    for each token. Insists that no row needs another one, or ends in a bidirectional image."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._spans: dict[int, tuple[ImageSpan, ...]] = {}
        self.encoded: dict[bytes, list[int]] = {}
        self.job: ImageJob | None = None
        self.done: list[tuple[int, int]] = []
        """The request and index of each image that it has encoded."""

    def begin(self) -> None:
        if job := self._scheduler.next_image():
            assert self.job is None
            self.job, self.encoded = job, {key: self.encoded[key] for key in job.keep}

    def finish(self) -> bool:
        """Returns False if no image was being encoded."""
        job, self.job = self.job, None
        if job is not None:
            span = job.request.images[job.index]
            self.encoded[job.key] = seen(job.request.tokens, [span])[span.start : span.end]
            self.done.append((job.request.request_id, job.index))
            self._scheduler.image_cache.finish_job(span.num_tokens)
        return job is not None

    def merge(self, step: PlannedStep) -> PlannedStep:
        self._spans |= {new.request_id: new.images for new in step.new_requests}
        tokens, first = list(step.tokens), 0
        for row in step.rows:
            end = row.position + row.num_tokens
            for span in self._spans[row.request_id]:
                assert not (span.bidirectional and span.start < end < span.end)
                for position in range(max(span.start, row.position), min(span.end, end)):
                    value = self.encoded[span.digest][position - span.start]
                    tokens[first + position - row.position] = value
            first += row.num_tokens
        return dataclasses.replace(step, tokens=tokens)


class LimitedScheduler(Scheduler):
    """Passes the same limits to every step, as a head with steady timings would."""

    limits = NO_LIMITS

    def limit(self, **changes: object) -> None:
        self.limits = replace(self.limits, **changes)

    def schedule(self, limits: StepLimits | None = None) -> PlannedStep | None:
        return super().schedule(limits or self.limits)
