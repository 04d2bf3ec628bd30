"""POST /v1/completions: texts that the model continues or fills in, without a chat template."""

import codecs
import time
from collections.abc import Sequence
from itertools import accumulate
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from pxd.api.dialects.base import (
    MAX_CHOICES,
    ApiDialect,
    ApiRequest,
    Choice,
    ResponseFormatter,
    encode_sse_event,
)
from pxd.api.dialects.chat_completions import (
    StreamOptions,
    format_empty_chunk,
    format_running_usage,
    format_usage,
)
from pxd.api.parsing.fields import Label, decode_body
from pxd.api.parsing.sampling_params import SamplingFields
from pxd.api.parsing.unsupported_fields import unsupported_parameter_error
from pxd.bounds import MAX_CONTEXT, Name, TokenId
from pxd.request_options import MAX_LOGPROBS
from pxd.serving.requests.generation import Delta, InvalidRequest, ScoredPiece, TokenLogprobs

TextList = Annotated[list[str | list[TokenId] | TokenId], Meta(max_length=MAX_CONTEXT)]
Texts = str | Annotated[TextList, Meta(min_length=1)]
"""One or several texts, or one or several lists of token ids."""


class CompletionRequest(SamplingFields, kw_only=True):
    prompt: Texts
    suffix: str | None = None
    model: Name | None = None
    n: Annotated[int, Meta(ge=1, le=MAX_CHOICES)] | None = None
    logprobs: Annotated[int, Meta(ge=0, le=MAX_LOGPROBS)] | None = None
    echo: bool | None = None
    add_special_tokens: bool | None = None
    return_token_ids: bool | None = None
    stream: bool | None = None
    stream_options: StreamOptions | None = None
    user: Label | None = None


def dialect() -> ApiDialect:
    return ApiDialect({"/v1/completions": parse_request})


def parse_request(body: bytes) -> tuple[ApiRequest, ResponseFormatter]:
    """Parse a text completion request. Raises `InvalidRequest`."""
    request = decode_body(body, CompletionRequest, refuses_foreign=True)
    echo = bool(request.echo)
    prompts = split_prompts(request.prompt, "prompt")
    if request.suffix and (echo or not all(isinstance(prompt, str) for prompt in prompts)):
        raise unsupported_parameter_error(
            "suffix", "it cannot be combined with `echo` or a prompt of token ids"
        )
    if request.suffix and request.add_special_tokens is False:
        raise unsupported_parameter_error("add_special_tokens", "`suffix` needs special tokens")
    # There is no default limit: OpenAI's 16 tokens would truncate outputs.
    is_echo_only = echo and 0 in (request.max_tokens, request.n_predict, request.max_new_tokens)
    if is_echo_only:  # One token is generated, and the formatter drops it.
        request = msgspec.structs.replace(
            request, max_tokens=1, n_predict=None, max_new_tokens=None
        )
    generation = request.to_generation(
        logprobs=request.logprobs,
        suffix=request.suffix or "",
        score_prompt=echo and request.logprobs is not None,
        add_special_tokens=request.add_special_tokens is not False,
    )
    options = request.stream_options or StreamOptions()
    parsed = ApiRequest(
        model=request.model or None,
        prompts=prompts,
        generation=generation,
        n=request.n or 1,
        stream=bool(request.stream),
        user=request.user or "",
        keep_alive=request.keep_alive_s(),
    )
    formatter = CompletionFormatter(options, n=parsed.n, echo=echo, is_echo_only=is_echo_only)
    formatter.returns_token_ids = bool(request.return_token_ids)
    return parsed, formatter


def split_prompts(texts: Texts, field: str) -> tuple[str | tuple[int, ...], ...]:
    """Split a field into its prompts, each a text or token ids. Raises `InvalidRequest`."""
    if isinstance(texts, str):
        return (texts,)
    tokens = tuple(part for part in texts if isinstance(part, int))
    if not tokens:
        return tuple(part if isinstance(part, str) else tuple(part) for part in texts)  # type: ignore[arg-type]
    if len(tokens) < len(texts):
        raise InvalidRequest(f"{field}: send either texts or token ids", param=field)
    return (tokens,)


class CompletionFormatter(ResponseFormatter):
    def __init__(self, options: StreamOptions, *, n: int, echo: bool, is_echo_only: bool) -> None:
        self._n = n
        self.echoes_prompt = echo
        self.is_echo_only = is_echo_only
        self._options = options
        self._text_offsets: dict[int, int] = {}
        """How many characters were sent so far, by choice index."""
        self._envelope: dict[str, Any] = {}

    def _build_envelope(self, choices: Sequence[Choice]) -> dict[str, Any]:
        return {
            "id": f"cmpl-{choices[0].id}",
            "object": "text_completion",
            "created": int(time.time()),
            "model": choices[0].model,
        }

    def format_response(self, choices: Sequence[Choice]) -> Any:
        entries = []
        for index, choice in enumerate(choices):
            text, logprobs = self._apply_echo(choice, choice.text, choice.logprobs, is_first=True)
            ids = self._token_id_fields(choice, choice.token_ids, is_first=True)
            entries.append(_format_choice(index, text, logprobs, choice.finish_reason) | ids)
        return {
            **self._build_envelope(choices),
            "choices": entries,
            "usage": self._usage(choices),
        }

    def _apply_echo(
        self, choice: Choice, text: str, logprobs: Sequence[TokenLogprobs], *, is_first: bool
    ) -> tuple[str, Sequence[TokenLogprobs]]:
        """Prepend the prompt to the first piece, and drop the output for a pure echo."""
        if self.is_echo_only:
            text = ""
            logprobs = ()
        if self.echoes_prompt and is_first:
            text = choice.prompt + text
            logprobs = [*choice.prompt_logprobs, *logprobs]
        return text, logprobs

    def _token_id_fields(
        self, choice: Choice, tokens: Sequence[int], *, is_first: bool
    ) -> dict[str, Any]:
        if not self.returns_token_ids:
            return {}
        prompt = choice.prompt_ids if is_first else None
        return {"prompt_token_ids": prompt, "token_ids": () if self.is_echo_only else tokens}

    def _usage(self, choices: Sequence[Choice]) -> dict[str, Any]:
        counts = format_usage(choices, self._n)
        if self.is_echo_only:
            counts |= {"completion_tokens": 0, "total_tokens": counts["prompt_tokens"]}
        return counts

    def format_stream_start(self, choices: Sequence[Choice]) -> bytes:
        self._envelope = self._build_envelope(choices)
        return b""

    def format_delta(self, choice: Choice, delta: Delta, /) -> bytes:
        is_first = choice.index not in self._text_offsets
        text, logprobs = self._apply_echo(choice, delta.text, delta.logprobs, is_first=is_first)
        text_offset = self._text_offsets.get(choice.index, 0)
        self._text_offsets[choice.index] = text_offset + len(text)
        ids = self._token_id_fields(choice, delta.token_ids, is_first=is_first)
        entries = []
        if text or logprobs or ids:
            entries.append(_format_choice(choice.index, text, logprobs, None, text_offset) | ids)
        if choice.finish_reason:
            no_ids = self._token_id_fields(choice, (), is_first=False)
            entries.append(_format_choice(choice.index, "", (), choice.finish_reason) | no_ids)
        return b"".join(self._encode_chunk(choice, entry) for entry in entries)

    def _encode_chunk(self, choice: Choice, entry: dict[str, Any]) -> bytes:
        chunk = {**self._envelope, "choices": [entry]}
        if usage := self._running_usage(choice):
            chunk["usage"] = usage
        return encode_sse_event(chunk)

    def _running_usage(self, choice: Choice) -> dict[str, int] | None:
        if not self._options.continuous_usage_stats:
            return None
        return format_running_usage(choice, has_output=not self.is_echo_only)

    def format_keep_alive(self, choice: Choice) -> bytes:
        if self._options.include_usage and choice.first_token_ns is None:
            return format_empty_chunk(self._envelope, self._running_usage(choice))
        return self._encode_chunk(choice, _format_choice(choice.index, "", (), None))

    def format_stream_end(self, choices: Sequence[Choice]) -> bytes:
        data = b""
        if self._options.include_usage:
            data = encode_sse_event(
                {**self._envelope, "choices": [], "usage": self._usage(choices)}
            )
        return data + b"data: [DONE]\n\n"


def _format_choice(
    index: int,
    text: str,
    logprobs: Sequence[TokenLogprobs],
    finish: str | None,
    text_offset: int = 0,
) -> dict[str, Any]:
    """Format one choice, or the part of it that starts at character `text_offset`."""
    return {
        "index": index,
        "text": text,
        "logprobs": _format_legacy_logprobs(logprobs, text_offset) if logprobs else None,
        "finish_reason": finish,
    }


def _format_legacy_logprobs(logprobs: Sequence[TokenLogprobs], text_offset: int) -> dict[str, Any]:
    """Format log probabilities in OpenAI's legacy shape. A prompt's first token has none."""
    decoder = codecs.getincrementaldecoder("utf-8")("replace")
    # The running sums of these give each token's offset in characters. A character may span tokens.
    lengths = [text_offset, *(len(decoder.decode(position.token.piece)) for position in logprobs)]
    return {
        "tokens": [_token_text(position.token) for position in logprobs],
        "token_logprobs": [position.token.logprob for position in logprobs],
        "top_logprobs": [_format_top_logprobs(position) for position in logprobs],
        "text_offset": list(accumulate(lengths))[:-1],
    }


def _format_top_logprobs(position: TokenLogprobs) -> dict[str, float | None] | None:
    """List the likeliest tokens and, as OpenAI does, the one that is there."""
    if position.token.logprob is None:
        return None
    # Special tokens may have the same text. The likeliest comes last, and so wins.
    tokens = (position.token, *reversed(position.top))
    return {_token_text(token): token.logprob for token in tokens}


def _token_text(token: ScoredPiece) -> str:
    """Return a token's text. A part of a character is spelled as OpenAI does, as in `bytes:\\xe2`.

    The texts are the keys of `top_logprobs`, so a replacement character would merge such tokens.
    """
    try:
        return token.piece.decode()
    except UnicodeDecodeError:
        return "bytes:" + "".join(f"\\x{byte:02x}" for byte in token.piece)
