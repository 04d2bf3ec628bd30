"""POST /v1/completions: texts that the model continues, without a chat template."""

import codecs
import time
from collections.abc import Sequence
from itertools import accumulate
from typing import Annotated, Any

from msgspec import Meta

from pxd.api.answers import MAX_ANSWERS, Answer, Call, Dialect, ResponseFormatter, event
from pxd.api.dialects.chat_completions import StreamOptions, usage
from pxd.api.fields import Label, SamplingFields, decode_body
from pxd.serving.requests.generation import Delta, InvalidRequest, ScoredPiece, TokenLogprobs
from pxd.wire import MAX_CONTEXT, MAX_LOGPROBS, Name, TokenId

Texts = (
    str | Annotated[list[str | list[TokenId] | TokenId], Meta(min_length=1, max_length=MAX_CONTEXT)]
)
"""One or several texts, or one or several lists of token ids."""


class CompletionRequest(SamplingFields, kw_only=True):
    prompt: Texts
    model: Name | None = None
    n: Annotated[int, Meta(ge=1, le=MAX_ANSWERS)] | None = None
    logprobs: Annotated[int, Meta(ge=0, le=MAX_LOGPROBS)] | None = None
    echo: bool | None = None
    stream: bool | None = None
    stream_options: StreamOptions | None = None
    user: Label | None = None


def dialect() -> Dialect:
    return Dialect({"/v1/completions": read})


def read(body: bytes) -> tuple[Call, ResponseFormatter]:
    """Raises `InvalidRequest`."""
    request = decode_body(body, CompletionRequest)
    echo = bool(request.echo)
    # OpenAI's default of 16 would cut answers. With an echo nothing need be generated at all.
    limit = request.n_predict if request.max_tokens is None else request.max_tokens
    generation = request.generation(
        max_tokens=1 if echo and limit == 0 else limit,
        logprobs=request.logprobs,
        score_prompt=echo and request.logprobs is not None,
    )
    options = request.stream_options
    call = Call(
        model=request.model or None,
        prompts=prompts_of(request.prompt, "prompt"),
        generation=generation,
        choices=request.n or 1,
        stream=bool(request.stream),
        user=request.user or "",
    )
    usage_wanted = bool(options and options.include_usage)
    reply = CompletionFormatter(
        choices=call.choices, echo=echo, only_echo=limit == 0, include_usage=usage_wanted
    )
    return call, reply


def prompts_of(given: Texts, field: str) -> tuple[str | tuple[int, ...], ...]:
    """Raises `InvalidRequest`."""
    if isinstance(given, str):
        return (given,)
    tokens = tuple(part for part in given if isinstance(part, int))
    if not tokens:
        return tuple(part if isinstance(part, str) else tuple(part) for part in given)  # type: ignore[arg-type]
    if len(tokens) < len(given):
        raise InvalidRequest(f"{field}: send either texts or token ids", param=field)
    return (tokens,)


class CompletionFormatter(ResponseFormatter):
    def __init__(self, *, choices: int, echo: bool, only_echo: bool, include_usage: bool) -> None:
        self._choices = choices
        self.echoes, self._only_echo, self._include_usage = echo, only_echo, include_usage
        # How long the text of each answer is so far.
        self._written: dict[int, int] = {}
        self._head: dict[str, Any] = {}

    def _head_of(self, answers: Sequence[Answer]) -> dict[str, Any]:
        return {
            "id": f"cmpl-{answers[0].id}",
            "object": "text_completion",
            "created": int(time.time()),
            "model": answers[0].model,
        }

    def whole(self, answers: Sequence[Answer]) -> Any:
        choices = []
        for index, answer in enumerate(answers):
            text, scored = self._shown(answer, answer.text, answer.logprobs, first=True)
            choices.append(_choice(index, text, scored, answer.finish))
        return {
            **self._head_of(answers),
            "choices": choices,
            "usage": self._usage(answers),
        }

    def _shown(
        self, answer: Answer, text: str, scored: Sequence[TokenLogprobs], *, first: bool
    ) -> tuple[str, Sequence[TokenLogprobs]]:
        """A piece of the answer with its prompt, as far as the client wants to see them."""
        if self._only_echo:
            text, scored = "", ()
        if self.echoes and first:
            text, scored = answer.prompt + text, [*answer.prompt_logprobs, *scored]
        return text, scored

    def _usage(self, answers: Sequence[Answer]) -> dict[str, Any]:
        told = usage(answers, self._choices)
        if self._only_echo:
            told |= {"completion_tokens": 0, "total_tokens": told["prompt_tokens"]}
        return told

    def begin(self, answers: Sequence[Answer]) -> bytes:
        self._head = self._head_of(answers)
        return b""

    def piece(self, answer: Answer, delta: Delta, /) -> bytes:
        first = answer.index not in self._written
        text, scored = self._shown(answer, delta.text, delta.logprobs, first=first)
        begin = self._written.get(answer.index, 0)
        self._written[answer.index] = begin + len(text)
        if not text and not scored and not answer.finish:
            return b""
        choice = _choice(answer.index, text, scored, answer.finish or None, begin)
        return event({**self._head, "choices": [choice]})

    def keep_alive(self, answer: Answer) -> bytes:
        return event({**self._head, "choices": [_choice(answer.index, "", (), None)]})

    def end(self, answers: Sequence[Answer]) -> bytes:
        data = b"data: [DONE]\n\n"
        if self._include_usage:
            data = event({**self._head, "choices": [], "usage": self._usage(answers)}) + data
        return data


def _choice(
    index: int, text: str, scored: Sequence[TokenLogprobs], finish: str | None, begin: int = 0
) -> dict[str, Any]:
    """`text` is the part of the answer from the character `begin` on."""
    return {
        "index": index,
        "text": text,
        "logprobs": _logprobs(scored, begin) if scored else None,
        "finish_reason": finish,
    }


def _logprobs(scored: Sequence[TokenLogprobs], begin: int) -> dict[str, Any]:
    """OpenAI's older shape. The first token of a prompt follows nothing, and has no probability."""
    decoder = codecs.getincrementaldecoder("utf-8")("replace")
    lengths = [begin, *(len(decoder.decode(each.token.piece)) for each in scored)]
    return {
        "tokens": [_name(each.token) for each in scored],
        "token_logprobs": [each.token.logprob for each in scored],
        "top_logprobs": [
            # The likeliest comes last, because parts of characters may share a name.
            {_name(other): other.logprob for other in reversed(each.top)} or None
            for each in scored
        ],
        "text_offset": list(accumulate(lengths))[:-1],
    }


def _name(token: ScoredPiece) -> str:
    return token.piece.decode("utf-8", "replace")
