"""Defines what a request asks of a model: its task, and how its tokens are sampled."""

from typing import Annotated, Literal

import msgspec

from pxd.bounds import MAX_CONTEXT, Count, Seed, TokenId

LogitBias = tuple[TokenId, Annotated[float, msgspec.Meta(ge=-100, le=100)]]
Penalty = Annotated[float, msgspec.Meta(ge=-2, le=2)]
MAX_LOGPROBS = 20
MIN_LOGPROB = -9999.0
MAX_BIASES = 1024
MAX_EOS_TOKENS = 256
MAX_GRAMMAR = 1 << 17
MAX_PROMPT_LOGPROBS = 1 << 16
"""The max tokens of a prompt with logprobs, for the same reason."""

Pooling = Literal["mean", "weightedmean", "mean_sqrt_len_tokens", "max", "cls", "lasttoken"]
"""How the hidden states of a text's tokens become one. The names are those of
sentence-transformers."""


class Generate(msgspec.Struct, frozen=True, tag="generate"):
    """Sample tokens after the prompt."""


class Score(msgspec.Struct, frozen=True, tag="score"):
    """Compute prompt logprobs, and then generate.

    The request starts with only the first token of its prompt. `tokens` are the rest, at positions
    1, 2, …; the last stage returns each with its log probability, as if it had sampled it.
    """

    tokens: Annotated[tuple[TokenId, ...], msgspec.Meta(max_length=MAX_PROMPT_LOGPROBS)]


class Embed(msgspec.Struct, frozen=True, tag="embed"):
    """Pool the prompt's hidden states into a vector, which comes in place of the first token."""

    pooling: Pooling


class EncoderPass(msgspec.Struct, frozen=True, tag="encoder-pass"):
    """Run the whole prompt through an encoder, as one row.

    The embedding, or a reranker's score, comes in place of the first token, as with `Embed`.
    """

    second_segment_start: Count = 0
    """The position from which tokens have the type 1, in a pair of texts; 0 if none have."""
    raw_score: bool = False
    """Whether to leave out a reranker's activation function."""


Task = Generate | Score | Embed | EncoderPass
"""What a request asks of the model."""


def scored_tokens(task: Task) -> tuple[int, ...]:
    """Return the tokens at positions 1, 2, … that `task` scores; empty unless it is a `Score`."""
    return task.tokens if isinstance(task, Score) else ()


class SamplingParams(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How a request's tokens are sampled; `pxd.scheduler.sampling` says in which order these apply.

    Attributes:
        temperature: 0 is greedy.
        top_k: 0 allows all tokens.
        seed: A token's noise depends only on this and the token's position. So the same logits
            give the same token on any pipeline and in any batch.
        penalty_window: All penalties count this many last tokens of prompt and output, as in
            llama.cpp. With 0, they count as in vLLM. See `History`.
        min_length: Below this position, which includes the prompt, no `suppressed` token is
            sampled.
        logprobs: How many top logprobs to return besides the sampled token's. None returns none.
        grammar: The llguidance grammar for structured output, from `pxd.chat.grammars`.
    """

    temperature: Annotated[float, msgspec.Meta(ge=0, le=100)] = 1.0
    top_p: Annotated[float, msgspec.Meta(ge=0, le=1)] = 1.0
    top_k: Count = 0
    min_p: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.0
    seed: Seed = 0
    repetition_penalty: Annotated[float, msgspec.Meta(ge=0.01, le=100)] = 1.0
    presence_penalty: Penalty = 0.0
    frequency_penalty: Penalty = 0.0
    penalty_window: Annotated[int, msgspec.Meta(ge=0, le=MAX_CONTEXT)] = 0
    logit_bias: Annotated[tuple[LogitBias, ...], msgspec.Meta(max_length=MAX_BIASES)] = ()
    min_length: Count = 0
    suppressed: Annotated[tuple[TokenId, ...], msgspec.Meta(max_length=MAX_EOS_TOKENS)] = ()
    logprobs: Annotated[int, msgspec.Meta(ge=0, le=MAX_LOGPROBS)] | None = None
    grammar: Annotated[bytes, msgspec.Meta(max_length=MAX_GRAMMAR)] = b""

    @property
    def has_penalties(self) -> bool:
        return self.repetition_penalty != 1 or bool(self.presence_penalty or self.frequency_penalty)

    @property
    def needs_history(self) -> bool:
        """Whether a token depends on the output so far, and not only on the logits."""
        return self.has_penalties or bool(self.grammar)


class History(msgspec.Struct, frozen=True, omit_defaults=True):
    """A request's tokens so far, in order, for its penalties and its grammar. The last stage adds
    later ones itself. `prompt` leaves out what no penalty counts."""

    prompt: Annotated[tuple[TokenId, ...], msgspec.Meta(max_length=MAX_CONTEXT)] = ()
    output: Annotated[tuple[TokenId, ...], msgspec.Meta(max_length=MAX_CONTEXT)] = ()
