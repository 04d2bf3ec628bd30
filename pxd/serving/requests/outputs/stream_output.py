"""Assembles the output of one request from what the heads of all its attempts send."""

from collections.abc import Sequence

from pxd.pipeline.quota import Quota
from pxd.request_options import scored_tokens
from pxd.serving.metrics import RequestTimer
from pxd.serving.requests.attempt import estimate_output_bytes
from pxd.serving.requests.generation import (
    Delta,
    Overloaded,
    ScoredPiece,
    TokenLogprobs,
)
from pxd.serving.requests.outputs.output_text import OutputText, decode_logprobs
from pxd.serving.requests.outputs.reasoning_budget import ReasoningBudget
from pxd.serving.requests.prepared_request import PreparedRequest
from pxd.serving.requests.prompt_use import PromptUse
from pxd.wire import Finish, Logprobs, Output


class StreamOutput:
    """The prompt's log probabilities take a part of `quota`, in the name of `buffer_tenant`. There,
    a request without an API key counts as a tenant of its own."""

    def __init__(
        self, prepared: PreparedRequest, timer: RequestTimer, quota: Quota, buffer_tenant: str
    ) -> None:
        prompt = prepared.tokens
        vocabulary = prepared.vocabulary
        generation = prepared.generation
        self._prepared = prepared
        self._timer = timer
        self._quota = quota
        self.buffer_tenant = buffer_tenant
        self.prompt_use = PromptUse()
        self.prompt_logprobs: list[TokenLogprobs] = []
        """One entry per prompt token, if requested; complete with the first output token."""
        if generation.score_prompt:
            first_token = ScoredPiece(vocabulary.piece(prompt[0]), None)
            self.prompt_logprobs.append(TokenLogprobs(first_token, ()))
        self.embedding: Sequence[float] = ()
        self.tokens = prompt[: prepared.output_start]
        """The prompt, followed by all tokens that heads have sent."""
        self.max_generated = prepared.max_generated
        self._logprob_bytes = 0
        """How much of the quota the prompt's log probabilities use."""
        self._output_text = OutputText(
            vocabulary,
            generation.stop or (),
            prompt,
            generation.tools,
            one_call=generation.one_call,
            min_tokens=generation.min_tokens,
            skip_special_tokens=generation.sampling.skip_special_tokens,
        )
        self._reasoning_budget = ReasoningBudget(
            vocabulary, prompt, generation.reasoning_budget, generation.tools
        )

    @property
    def num_generated(self) -> int:
        """How many tokens heads have sent, including scored prompt tokens."""
        return len(self.tokens) - self._prepared.output_start

    def record_prompt_use(self, output: Output) -> None:
        self.prompt_use.record(output, len(self._prepared.tokens), self._prepared.output_start)

    def add(self, output: Output, arrived: float) -> tuple[list[Delta], bool]:
        """Append the new tokens of `output` to the request.

        Returns:
            The deltas for the client, and whether the reasoning budget has cut the output. After a
            cut the head continues from other tokens than ours, so the attempt must be dropped.
        """
        # Skip tokens that arrive a second time, and those beyond the limit. With 5 tokens so far,
        # an output at index 3 begins with 2 duplicates.
        new = slice(self.num_generated - output.index, self.max_generated - output.index)
        tokens = output.tokens[new]
        num_top = self._prepared.sampling.logprobs
        logprobs = () if num_top is None else output.logprobs[new]

        # Scored prompt tokens come first, and are not part of the delta.
        num_scored = max(len(scored_tokens(self._prepared.task)) - self.num_generated, 0)
        if num_scored and tokens:
            self._store_prompt_logprobs(output, tokens[:num_scored], logprobs[:num_scored])
        if output.vector:
            dimensions = self._prepared.generation.embedding.dimensions
            self.embedding = self._prepared.vocabulary.embedding.finish(output.vector, dimensions)

        finish = output.finish
        num_kept, end_of_reasoning = self._reasoning_budget.add(tokens)
        if end_of_reasoning:
            forced, finish = self._truncate_forced_tokens(
                end_of_reasoning, self.num_generated + num_kept
            )
            tokens = (*tokens[:num_kept], *forced)
            if num_top is not None:
                logprobs = (*logprobs[:num_kept], *_forced_logprobs(forced, num_top))

        self.tokens.extend(tokens)
        # Below the limit, "length" ends only this attempt: the reasoning was cut, or the head's KV
        # cache is full, and another pipeline may hold more.
        if finish == "length" and self.num_generated < self.max_generated:
            finish = None
        deltas = self.make_deltas(tokens[num_scored:], logprobs[num_scored:], finish, arrived)
        return deltas, bool(end_of_reasoning)

    def _truncate_forced_tokens(
        self, tokens: tuple[int, ...], num_generated: int
    ) -> tuple[tuple[int, ...], Finish]:
        """Apply the length limit and the stop tokens to the tokens that force reasoning to end.

        Returns the remaining tokens, and the finish reason of the current attempt.
        """
        tokens = tokens[: self.max_generated - num_generated]
        for index, token in enumerate(tokens):
            if token in self._prepared.eos:
                return tokens[:index], "stop"
        return tokens, "length"

    def make_deltas(
        self,
        tokens: Sequence[int],
        logprobs: Sequence[Logprobs],
        finish: Finish | None,
        arrived: float,
    ) -> list[Delta]:
        deltas = self._output_text.add(tokens, logprobs, finish)
        last = deltas[-1]
        self._timer.record_output(last.tokens, last.finish, self.prompt_use.num_cached, arrived)
        return deltas

    def _store_prompt_logprobs(
        self, output: Output, tokens: Sequence[int], logprobs: Sequence[Logprobs]
    ) -> None:
        """Keep the log probabilities of the prompt, which come long before the output ends."""
        size = estimate_output_bytes(output)
        if not self._quota.acquire(self.buffer_tenant, size):
            raise Overloaded("this machine holds too many log probabilities; send fewer prompts")
        self._logprob_bytes += size
        self.prompt_logprobs += [
            decode_logprobs(self._prepared.vocabulary, token, token_logprobs)
            for token, token_logprobs in zip(tokens, logprobs, strict=True)
        ]

    def release_quota(self) -> None:
        if self._logprob_bytes:
            self._quota.release(self.buffer_tenant, self._logprob_bytes)
            self._logprob_bytes = 0


def _forced_logprobs(tokens: Sequence[int], num_top: int) -> list[Logprobs]:
    """Return the log probabilities of forced tokens: each is certain, and has no alternatives."""
    if num_top == 0:
        return [Logprobs(0.0) for _ in tokens]
    return [Logprobs(0.0, top=((token, 0.0),)) for token in tokens]
