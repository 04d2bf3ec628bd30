"""Streams the output of one request, and resubmits it if something fails on the way.

The ingress keeps the prompt and the generated token ids. If a stage or the head fails, or the plan
changes, it submits both again and the client's stream continues.

A recovery always gives a valid continuation: no token is lost, repeated or changed once it is sent,
and penalties and grammars still apply. Sampling noise depends only on seed and position, so later
tokens also match an uninterrupted run, except where rounding tips a choice: the replay prefills
what was decoded before, and prefill and decode round differently.
"""

import contextlib
import logging
import secrets
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from itertools import takewhile

import msgspec
import trio

from pxd.chat.detokenizer import Vocabulary
from pxd.cluster.plans import ModelPlan
from pxd.engine.blocks import BLOCK_TOKENS, BlockHashes
from pxd.p2p.network import CallFailed, NetworkError
from pxd.serving.context import context_limits, explain_context
from pxd.serving.metrics import RequestTimes
from pxd.serving.pipeline.submission import ONE_AT_A_TIME, Submission
from pxd.serving.requests.attempt import Incarnations, RequestAttempt, size_of
from pxd.serving.requests.choose_pipeline import RoutingHints
from pxd.serving.requests.deadline import RequestContext
from pxd.serving.requests.dispatch import Dispatch
from pxd.serving.requests.generation import (
    CannotLoad,
    ContextExceeded,
    Delta,
    Generation,
    GenerationFailed,
    InvalidRequest,
    NotReady,
    Overloaded,
    RequestError,
    ScoredPiece,
    TokenLogprobs,
)
from pxd.serving.requests.model_loader import ModelHold, ModelLoader
from pxd.serving.requests.output_text import OutputText, with_pieces
from pxd.serving.requests.prefix_affinity import MAX_PREFIX_BLOCKS
from pxd.serving.requests.reasoning_budget import ReasoningBudget
from pxd.views.progress import Progress
from pxd.wire import (
    MAX_EOS_TOKENS,
    MAX_TIMEOUT_S,
    EncoderPass,
    Failure,
    Finish,
    ImageSpan,
    Logprobs,
    Output,
    SamplingParams,
    Task,
    scored_tokens,
)

log = logging.getLogger("pxd.serving.ingress")

# Four heartbeats of the head.
STALL_S = 20.0
REFUSED_S = 120.0
"""How long a request tries again while the heads of ready pipelines do not take it."""
DEADLINE_GRACE_S = 1.0
"""How long after the deadline the head may still say why it missed it."""

RETRY_S = (0.05, 0.2, 0.5, 1.0)
MAX_EXECUTOR_DEATHS = 2
MAX_ATTEMPTS_WITHOUT_PROGRESS = 15
MAX_MOVES = 3
"""How often a request may leave silent nodes between two tokens. Then it waits."""
FAILED_GRAMMAR_S = 0.25
"""About how long a step has waited for a grammar that turned out to be too expensive."""

INTERRUPTED = "the response was interrupted"
REPLAYING = f"{INTERRUPTED}, and resumes once the conversation has been read again"


class PreparedRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A validated, tokenized request: everything that stays the same across attempts."""

    model: ModelPlan
    vocabulary: Vocabulary
    tokens: list[int]
    text: str | None
    """The prompt as its client wrote it, if it is neither a chat nor token ids."""
    images: tuple[ImageSpan, ...]
    files: Mapping[bytes, bytes]
    """Those of the images, by digest."""
    generation: Generation
    sampling: SamplingParams
    task: Task
    eos: tuple[int, ...]

    @property
    def output_start(self) -> int:
        """Where the head's output begins. It returns scored prompt tokens as output, too."""
        return len(self.tokens) - len(scored_tokens(self.task))

    @property
    def free_tokens(self) -> int:
        """An encoder's result comes as a token, but takes no position of its context."""
        return int(isinstance(self.task, EncoderPass))


class _Failures(msgspec.Struct):
    """What has happened to a request since its last token."""

    is_interrupted: bool = False
    attempts: int = 0
    moves: int = 0
    """How often it has left a silent node."""
    deaths: set[tuple[str, Incarnations]] = set()
    """The executors that died before its first token there."""


class RequestStream:
    """An accepted request. Iterate to its end, or leave the context to cancel it everywhere.

    Generation continues wherever its tokens so far fit. It ends with "length" at `max_tokens`, or
    when it fills the largest context that the cluster has. Iteration raises `GenerationFailed`,
    `DeadlineExceeded`, `InvalidRequest` for a grammar or an image that fails, and before the first
    token also `NotReady` and `ContextExceeded`.
    """

    def __init__(
        self,
        dispatch: Dispatch,
        loader: ModelLoader,
        hold: ModelHold,
        prepared: PreparedRequest,
        request: RequestContext,
    ) -> None:
        """It releases the `hold` on its model. Raises `InvalidRequest`."""
        model, prompt, images = prepared.model, prepared.tokens, prepared.images
        vocabulary, generation, task = prepared.vocabulary, prepared.generation, prepared.task
        if images and (scored_tokens(task) or images[-1].end >= len(prompt)):
            raise InvalidRequest("a prompt cannot end in an image, or be scored if it has one")
        self.id = secrets.token_hex(12)
        self.model = model.name
        """The served model's full name."""
        self.prompt_tokens = len(prompt)
        self.cached_tokens = 0
        """How many of them came from the prefix cache; known with the first output token."""
        self.prompt_logprobs: list[TokenLogprobs] = []
        """Of all its tokens, if they are asked for; known with the first output token."""
        self.embedding: Sequence[float] = ()
        self.may_reason = False
        """Whether the output is likely to begin with reasoning."""
        self.recoveries = 0
        """How often the request was submitted again after a failure."""
        self.check: Callable[[Delta], Awaitable[None]] | None = None
        """Sees each delta before the client does, and may raise `GenerationFailed`."""
        self._dispatch, self._loader, self._hold = dispatch, loader, hold
        self._router = dispatch.router(model.name)
        self._prepared = prepared
        self._tokens = prompt[: prepared.output_start]
        if generation.score_prompt:
            first = ScoredPiece(vocabulary.piece(prompt[0]), None)
            self.prompt_logprobs.append(TokenLogprobs(first, ()))
        self._holder, self._held = request.tenant.id or self.id, 0
        salt = request.tenant.cache_salt
        self._hashes = BlockHashes(model.spec.fingerprint.encode(), BLOCK_TOKENS, salt, images)
        self._request = request
        self._times = RequestTimes(dispatch.metrics, model.name, len(prompt), request.began)
        left = model.max_context + prepared.free_tokens - len(prompt)
        self._limit = min(generation.max_tokens or left, left)
        self._limit += len(scored_tokens(task))
        self._text = OutputText(
            vocabulary,
            (*(generation.stop or ()), *vocabulary.stops),
            prompt,
            generation.tools,
            one_call=generation.one_call,
        )
        self._budget = ReasoningBudget(vocabulary, prompt, generation.reasoning_budget)
        self._attempt: RequestAttempt | None = None
        self._attempts = 0
        self._pipeline = ""
        self._pipeline_failures: Counter[str] = Counter()
        self._failed = _Failures()

    @property
    def prompt(self) -> str:
        """The prompt's text."""
        if self._prepared.text is not None:
            return self._prepared.text
        detokenizer = self._prepared.vocabulary.detokenizer()
        return detokenizer.add(self.prompt_ids) + detokenizer.finish()

    @property
    def prompt_ids(self) -> Sequence[int]:
        return self._prepared.tokens

    @property
    def _generated(self) -> int:
        """Tokens that heads have sent, including scored prompt tokens."""
        return len(self._tokens) - self._prepared.output_start

    @property
    def _prefix(self) -> list[bytes]:
        blocks = min(len(self._tokens) // BLOCK_TOKENS, MAX_PREFIX_BLOCKS)
        return self._hashes.of(self._tokens, blocks)

    async def __aenter__(self) -> "RequestStream":
        return self

    async def __aexit__(self, _: object, error: object, __: object) -> None:
        gave_up = error is not None and self._attempt is None
        self._drop_attempt(cancel=True)
        self._hold.release()
        failed = isinstance(error, RequestError)
        self._times.end(self.id, self._pipeline, self.recoveries, failed=failed)
        if failed and self._failed.is_interrupted:
            self._dispatch.lost_answers.add(f"{self.model}: {error}", self._request.notice)
        elif gave_up and self._failed.is_interrupted:
            reason = f"{self.model}: the client disconnected during recovery"
            self._dispatch.lost_answers.add(reason, self._request.notice)
        if self._held:
            self._dispatch.unread.release(self._holder, self._held)
            self._held = 0

    def _drop_attempt(self, *, cancel: bool) -> None:
        attempt, self._attempt = self._attempt, None
        if attempt is not None:
            self._dispatch.close(attempt, cancel=cancel)
            self._router.ended(attempt.pipeline)
            if attempt.has_token:
                # The next turn of the conversation will begin with this output too.
                self._router.remember(self._prefix, attempt.pipeline)

    async def submit(self, *, first: bool = False) -> None:
        """Submit prompt and output so far to a ready pipeline; see `ModelLoader.wait`.

        If a pipeline is full, try all others before waiting. A new request is then refused. Raises
        `NotReady`, `CannotLoad`, `InvalidRequest`, `GenerationFailed`, `DeadlineExceeded`.
        """
        request, cluster = self._request, self._dispatch.cluster
        began, tries = trio.current_time(), 0
        tried: set[str] = set()

        def say(why: str, progress: Progress | None = None) -> None:
            text = f"{INTERRUPTED}: {why}" if self._failed.is_interrupted else why
            request.notice.set(text, progress)

        while True:
            paused_at = trio.current_time()
            await self._loader.wait(self._hold, self._positions, say, request.own_deadline)
            began += trio.current_time() - paused_at  # Waiting for the model does not count.
            changed, self._pipeline = cluster.changed.event, ""
            try:
                await self._submit_once()
                request.notice.set(REPLAYING if self._failed.is_interrupted else "")
                return
            except NotReady as error:
                if self._pipeline and self._pipeline not in tried:
                    tried.add(self._pipeline)
                    if {*cluster.status(self.model).ready} - tried:
                        continue
                tries += 1
                if first and isinstance(error, Overloaded):
                    raise
                if not request.has_timeout and trio.current_time() >= began + REFUSED_S:
                    raise
                pause = RETRY_S[min(tries, len(RETRY_S)) - 1]
                if request.left <= pause:
                    raise request.exceeded(str(error)) from error
                say(str(error))
            with trio.move_on_after(pause):
                await changed.wait()

    @property
    def _positions(self) -> int:
        """The context that it needs for its next token."""
        return max(len(self._tokens), self.prompt_tokens) + 1 - self._prepared.free_tokens

    def _open_attempt(self) -> RequestAttempt:
        cluster = self._dispatch.cluster
        model = cluster.planned(self.model)
        assert model is not None, "it has a ready pipeline"
        if model.spec.fingerprint != self._prepared.model.spec.fingerprint:
            raise GenerationFailed(
                f"{self.model} was replaced by different weights with the same name"
            )
        hints = RoutingHints(
            session=self._request.session,
            has_images=bool(self._prepared.images),
            prefix=self._prefix,
            failures=self._pipeline_failures,
        )
        known = max(len(self._tokens), self.prompt_tokens)
        limits = context_limits(model, cluster.members)
        if self._positions > (context := max(limits.advertised, limits.available)):
            why = explain_context(model, cluster.plan, cluster.members)
            raise ContextExceeded(known, context, why, None)
        # People may have asked for a shorter context since the request began.
        left = model.max_context + self._prepared.free_tokens - self._prepared.output_start
        self._limit = min(self._limit, left)
        self._attempts += 1
        name = f"{self.id}.{self._attempts}"
        self._attempt, pipeline = self._dispatch.choose(name, model, hints, known + 1, self._holder)
        self._attempt.notice, self._attempt.files = self._request.notice, self._prepared.files
        self._attempt.on_end = self._hold.release
        self._attempt.stays = self._failed.moves >= MAX_MOVES
        self._pipeline = pipeline.id
        return self._attempt

    async def _submit_once(self) -> None:
        timeout = min(self._request.left, MAX_TIMEOUT_S)
        if timeout <= 0:
            raise self._request.exceeded("it could not be submitted in time")
        attempt = self._open_attempt()
        submission = Submission(
            pipeline=attempt.pipeline,
            request=attempt.name,
            tokens=tuple(self._tokens),
            generated=self._generated,
            max_new=self._limit - self._generated,
            sampling=self._prepared.sampling,
            task=self._prepared.task,
            eos=self._prepared.eos,
            message_ends=self._prepared.vocabulary.message_ends[:MAX_EOS_TOKENS],
            priority=self._request.priority,
            timeout=timeout,
            tenant=self._request.tenant.id,
            client=self._request.client,
            cache_salt=self._request.tenant.cache_salt,
            suspect=bool(self._failed.deaths),
            images=self._prepared.images,
        )
        try:
            taken = await self._dispatch.submit(attempt, submission)
        except CallFailed as error:
            self._drop_attempt(cancel=False)
            raise self._refused(attempt, error) from error
        except NetworkError as error:
            self._record_failure(attempt)
            # The head may have accepted the request all the same.
            self._drop_attempt(cancel=True)
            raise NotReady(f"the head of the pipeline cannot be reached: {error}") from error
        except BaseException:
            self._drop_attempt(cancel=True)
            raise
        if not taken:
            self._drop_attempt(cancel=True)
            raise NotReady("the head of the pipeline did not respond")

    def _refused(self, attempt: RequestAttempt, error: CallFailed) -> RequestError:
        """Convert a head's refusal to the error for the client."""
        if error.code in (ONE_AT_A_TIME, "never-fits"):
            # If it does not fit there, a larger pipeline is planned.
            return NotReady(str(error))
        if error.code == "overloaded":
            # The pipeline is healthy, only full.
            self._pipeline_failures[attempt.pipeline] += 1
            return Overloaded(str(error))
        self._record_failure(attempt)
        return NotReady(f"the head of the pipeline refused: {error}", retry_after=2)

    def _record_failure(self, attempt: RequestAttempt) -> None:
        self._pipeline_failures[attempt.pipeline] += 1
        now = trio.current_time()
        was_open = self._router.is_open(attempt.pipeline, now)
        self._router.failed(attempt.pipeline, attempt.began, now)
        if self._router.is_open(attempt.pipeline, now) and not was_open:
            log.warning("pipeline %s keeps failing: requests go to others first", attempt.pipeline)

    async def _recover(self, attempt: RequestAttempt, failure: Failure) -> None:
        self._drop_attempt(cancel=True)
        code, reason = failure.code, failure.message
        if code == "deadline" or self._request.left <= 0:
            raise self._request.exceeded(f"{reason}, with {self._generated} tokens generated")
        if code == "invalid-grammar":
            self._dispatch.throttle.charge(self._request.tenant.id, FAILED_GRAMMAR_S)
            raise InvalidRequest(reason, code="invalid_grammar")
        if code == "invalid-image":
            raise InvalidRequest(reason, code="invalid_image")
        if code in ("too-slow", "constraint", "image-failed"):
            raise GenerationFailed(reason)
        self._failed.is_interrupted = True
        if code == "silence" and self._failed.moves < MAX_MOVES:
            # The node may only be slow, so this does not count as a failure.
            self._failed.moves += 1
            pause = 0.0
        else:
            self._count_failure(attempt, code, reason)
            pause = RETRY_S[min(self._failed.attempts, len(RETRY_S)) - 1]
        self.recoveries += 1
        self._dispatch.metrics.recoveries.labels(self.model).inc()
        log.warning("request %s resumed after a failure (%s)", self.id, reason)
        self._request.notice.set(f"{INTERRUPTED}: {reason}")
        await trio.sleep(pause)
        await self._resume(reason)

    async def _resume(self, reason: str) -> None:
        """Continue after `reason`. Leaves no attempt if the output has filled the context."""
        try:
            await self._resubmit()
        except GenerationFailed:
            raise
        except ContextExceeded:
            if len(self._tokens) <= self.prompt_tokens:
                raise
            return
        except RequestError as error:
            if isinstance(error, NotReady | CannotLoad) and not self._generated:
                raise
            raise GenerationFailed(f"{reason}; then: {error}") from error
        log.info("request %s is on pipeline %s now", self.id, self._pipeline)

    def _count_failure(self, attempt: RequestAttempt, code: str, reason: str) -> None:
        """Count a failed attempt. Raises `GenerationFailed` after too many."""
        self._record_failure(attempt)
        if code == "executor-died" and not attempt.has_token:
            # The request itself may have killed the executor.
            self._failed.deaths.add((attempt.pipeline, attempt.incarnations))
        if len(self._failed.deaths) >= MAX_EXECUTOR_DEATHS:
            raise GenerationFailed(
                f"gave up after {len(self._failed.deaths)} engine crashes: {reason}"
            )
        self._failed.attempts += 1
        if self._failed.attempts > MAX_ATTEMPTS_WITHOUT_PROGRESS:
            raise GenerationFailed(
                f"gave up after {MAX_ATTEMPTS_WITHOUT_PROGRESS} attempts without a token: {reason}"
            )

    async def _resubmit(self) -> None:
        if not self._failed.deaths:
            await self.submit()
            return
        with trio.move_on_at(self._request.deadline):
            async with self._dispatch.suspects(self.model):
                await self.submit()
                return
        raise self._request.exceeded("other requests that may have crashed an engine went first")

    async def _next_output(self, attempt: RequestAttempt) -> Output:
        with contextlib.suppress(trio.WouldBlock):
            # If the client reads slowly, output may be waiting although the deadline has passed.
            return attempt.get_nowait()
        max_wait = max(min(STALL_S, self._request.left + DEADLINE_GRACE_S), 0.0)
        with trio.move_on_after(max_wait):
            return await attempt.get()
        failure = Failure("output-lost", f"the head sent nothing for {max_wait:g} s")
        return Output(request=attempt.name, index=0, failure=failure)

    async def __aiter__(self) -> AsyncIterator[Delta]:
        while True:
            attempt = self._attempt
            if attempt is None:
                raise GenerationFailed("the stream was already closed")
            output = await self._next_output(attempt)
            if output.failure is None and output.index <= self._generated:
                began = time.thread_time()
                delta, is_cut = self._take(attempt, output)
                # With a grammar, a client can dictate calls that take long to parse.
                seconds = time.thread_time() - began
                await self._dispatch.throttle.spend(self._request.tenant.id, seconds)
                if self.check is not None:
                    await self.check(delta)
                if delta.finish is not None:
                    self._drop_attempt(cancel=output.finish is None)
                    yield delta
                    return
                if is_cut or output.finish is not None:
                    self._drop_attempt(cancel=output.finish is None)
                if delta.tokens:
                    yield delta
                if is_cut:
                    await self._resume("its reasoning budget was spent")
                elif output.finish is not None:
                    await self._resume("the KV cache of its pipeline is full")
            elif self._generated < self._limit:
                gap = Failure("output-lost", "tokens were lost in transit")
                await self._recover(attempt, output.failure or gap)
            else:
                # All tokens are here; only the message that the last one was the end got lost.
                self._drop_attempt(cancel=True)
            if self._attempt is None:
                yield self._add((), (), "length", attempt.arrived)
                return

    def _take(self, attempt: RequestAttempt, output: Output) -> tuple[Delta, bool]:
        """Continue with the new tokens in `output`; those already here came twice. Also returns
        whether the reasoning was cut, so that the head's further output is void."""
        new = slice(self._generated - output.index, self._limit - output.index)
        fresh = output.tokens[new]
        logprobs = () if self._prepared.sampling.logprobs is None else output.logprobs[new]
        num_scored = max(len(scored_tokens(self._prepared.task)) - self._generated, 0)
        if num_scored and fresh:
            self._take_prompt_logprobs(output, fresh[:num_scored], logprobs[:num_scored])
        if not self._generated:
            self.cached_tokens = min(output.cached, self.prompt_tokens)
        if output.vector:
            dimensions = self._prepared.generation.dimensions
            self.embedding = self._prepared.vocabulary.embedding.finish(output.vector, dimensions)
        kept, closing = self._budget.add(fresh)
        finish = output.finish
        if closing:
            closing = closing[: self._limit - self._generated - kept]
            forced = tuple(takewhile(lambda token: token not in self._prepared.eos, closing))
            fresh, finish = (*fresh[:kept], *forced), "length" if forced == closing else "stop"
            if (top := self._prepared.sampling.logprobs) is not None:
                certain = (Logprobs(0.0, ((token, 0.0),)[:top]) for token in forced)
                logprobs = (*logprobs[:kept], *certain)
        self._tokens.extend(fresh)
        if fresh:
            if self._hold.state == "running":
                self._hold.set("running", self._positions)
            if self._failed.is_interrupted:
                cluster = self._dispatch.cluster
                cluster.update(resumed_answers=cluster.record.resumed_answers + 1)
            self._failed = _Failures()
            self._request.notice.set("")
            if not attempt.has_token:
                attempt.has_token = True
                if self.recoveries:
                    log.info("request %s has its next token", self.id)
                self._router.succeeded(attempt.pipeline, attempt.began)
                self._router.remember(self._prefix, attempt.pipeline)
        # A head also says "length" when its KV cache is full. Another pipeline may hold more.
        if finish == "length" and self._generated < self._limit:
            finish = None
        delta = self._add(fresh[num_scored:], logprobs[num_scored:], finish, attempt.arrived)
        return delta, bool(closing)

    def _add(
        self,
        tokens: Sequence[int],
        logprobs: Sequence[Logprobs],
        finish: Finish | None,
        arrived: float,
    ) -> Delta:
        delta = self._text.add(tokens, logprobs, finish)
        self._times.add(delta.tokens, delta.finish, self.cached_tokens, arrived)
        return delta

    def _take_prompt_logprobs(
        self, output: Output, tokens: Sequence[int], logprobs: Sequence[Logprobs]
    ) -> None:
        """Keep the log probabilities of the prompt, which come long before the output ends."""
        size = size_of(output)
        if not self._dispatch.unread.acquire(self._holder, size):
            raise Overloaded("this node holds too many log probabilities; send fewer prompts")
        self._held += size
        scored = zip(tokens, logprobs, strict=True)
        self.prompt_logprobs += [with_pieces(self._prepared.vocabulary, *each) for each in scored]
