"""Formats responses, streams and errors for Anthropic's Messages API."""

from collections.abc import Sequence
from typing import Any

import msgspec

from pxd.api.dialects.base import (
    Choice,
    ResponseFormatter,
    encode_sse_event,
)
from pxd.api.errors import ApiError
from pxd.serving.requests.generation import (
    CallDelta,
    Delta,
)

_MAX_BARE_PINGS = 24
"""Pings before a content block must open: four minutes. Clients give up after five or ten."""
_STOP_REASONS = {"stop": "end_turn", "length": "max_tokens", "tool_calls": "tool_use"}
_UNUSED_FIELDS = {"container": None, "stop_details": None}

THREAD_UNSUPPORTED = "thread_unsupported_request"
"""The error code at which Anthropic's tool runner sends the whole conversation instead."""

_ERROR_TYPES = {
    401: "authentication_error",
    402: "billing_error",
    403: "permission_error",
    404: "not_found_error",
    413: "request_too_large",
    429: "rate_limit_error",
    503: "overloaded_error",
}


class MessagesFormatter(ResponseFormatter):
    """Formats a message. A stream is a series of content blocks, of which one is open at a time."""

    def __init__(self, stops: Sequence[str], max_tokens: int) -> None:
        self._stops = stops
        self._max_tokens = max_tokens
        self._block_index = 0
        self._num_pings = 0
        self._open_block: str | None = None
        """`text`, `thinking`, the id of a tool call, or None if no block is open."""

    def format_response(self, choices: Sequence[Choice]) -> Any:
        [choice] = choices
        content: list[dict[str, Any]] = []
        if choice.reasoning:
            content.append({"type": "thinking", "thinking": choice.reasoning, "signature": ""})
        if choice.text or not choice.calls:
            content.append({"type": "text", "text": choice.text, "citations": None})
        content += [_format_tool_use(call) for call in choice.calls]
        return self._format_message(choice) | {"content": content}

    def _format_message(self, choice: Choice) -> dict[str, Any]:
        return {
            "id": f"msg_{choice.id}",
            "type": "message",
            "role": "assistant",
            "model": choice.model,
            "content": [],
            **_UNUSED_FIELDS,
            **self._stop_fields(choice),
            "usage": _format_usage(choice),
        }

    def _stop_fields(self, choice: Choice) -> dict[str, str | None]:
        # Report only the client's own stop strings. The model may have others.
        if choice.stopped_by in self._stops:
            return {"stop_reason": "stop_sequence", "stop_sequence": choice.stopped_by}
        limit = min(self._max_tokens, choice.key_max_tokens or self._max_tokens)
        if choice.finish_reason == "length" and choice.output_tokens < limit:
            return {"stop_reason": "model_context_window_exceeded", "stop_sequence": None}
        return {"stop_reason": _STOP_REASONS.get(choice.finish_reason), "stop_sequence": None}

    def format_stream_start(self, choices: Sequence[Choice]) -> bytes:
        return self._encode_event("message_start", message=self._format_message(choices[0]))

    def _encode_event(self, kind: str, **fields: Any) -> bytes:
        return encode_sse_event({"type": kind, **fields}, kind)

    def format_delta(self, _: Choice, delta: Delta, /) -> bytes:
        data = b""
        if delta.reasoning:
            data += self._append_text("thinking", delta.reasoning)
        if delta.text:
            data += self._append_text("text", delta.text)
        for call in delta.calls:
            data += self._close_block()  # A model may give two calls the same id.
            data += self._switch_block(call.id, _format_tool_use(call) | {"input": {}})
            data += self._encode_block_delta(
                {"type": "input_json_delta", "partial_json": call.arguments}
            )
        return data

    def format_keep_alive(self, choice: Choice, /) -> bytes:
        # Anthropic's SDKs hide pings, so only a content delta resets an application's idle timer.
        # A delta needs an open block, and whether that should be `thinking` or `text` is known only
        # once the model is loaded. So send bare pings until then, and guess if it takes too long.
        self._num_pings += 1
        data = self._encode_event("ping")
        if self._open_block is not None and self._open_block in ("text", "thinking"):
            return data + self._append_text(self._open_block, "")
        if self._open_block:  # A tool call.
            return data + self._encode_block_delta({"type": "input_json_delta", "partial_json": ""})
        is_submitted = choice.prompt_tokens > 0  # It is set together with `may_reason`.
        if is_submitted or self._num_pings > _MAX_BARE_PINGS:
            kind = "thinking" if choice.may_reason else "text"
            data += self._append_text(kind, "")
        return data

    def _append_text(self, kind: str, text: str) -> bytes:
        """Add to a block of `text` or `thinking`."""
        block: dict[str, str | None] = {"type": kind, kind: ""}
        if kind == "thinking":
            block["signature"] = ""
        else:
            block["citations"] = None
        data = self._switch_block(kind, block)
        return data + self._encode_block_delta({"type": f"{kind}_delta", kind: text})

    def _switch_block(self, name: str, block: dict[str, Any]) -> bytes:
        """Close the open content block and start `block`, unless `name` is open already."""
        if self._open_block == name:
            return b""
        data = self._close_block()
        self._open_block = name
        return data + self._encode_event(
            "content_block_start", index=self._block_index, content_block=block
        )

    def _encode_block_delta(self, delta: dict[str, Any]) -> bytes:
        return self._encode_event("content_block_delta", index=self._block_index, delta=delta)

    def _close_block(self) -> bytes:
        if not self._open_block:
            return b""
        data = self._encode_event("content_block_stop", index=self._block_index)
        self._open_block = None
        self._block_index += 1
        return data

    def format_stream_end(self, choices: Sequence[Choice]) -> bytes:
        [choice] = choices
        return (
            self._close_block()
            + self._encode_event(
                "message_delta",
                delta=self._stop_fields(choice) | _UNUSED_FIELDS,
                usage=_format_usage(choice),
            )
            + self._encode_event("message_stop")
        )

    def format_stream_error(self, _: Sequence[Choice], error: ApiError, /) -> bytes:
        return encode_sse_event(format_error_body(error), "error")


class TokenCountFormatter(ResponseFormatter):
    """Formats the response of /v1/messages/count_tokens."""

    only_counts_tokens = True

    def format_response(self, choices: Sequence[Choice]) -> Any:
        [choice] = choices
        return {"input_tokens": choice.prompt_tokens}


def _format_usage(choice: Choice) -> dict[str, int | None]:
    return {
        "input_tokens": choice.prompt_tokens - choice.cached_tokens,
        "cache_read_input_tokens": choice.cached_tokens,
        "cache_creation_input_tokens": 0,
        "output_tokens": choice.output_tokens,
        "cache_creation": None,
        "inference_geo": None,
        "output_tokens_details": None,
        "server_tool_use": None,
        "service_tier": None,
    }


def _format_tool_use(call: CallDelta) -> dict[str, Any]:
    arguments = msgspec.Raw(call.arguments.encode())
    return {
        "type": "tool_use",
        "id": call.id,
        "name": call.name,
        "input": arguments,
        "caller": {"type": "direct"},
    }


def format_error_body(error: ApiError) -> dict[str, Any]:
    kind = _ERROR_TYPES.get(
        error.status, "invalid_request_error" if error.status < 500 else "api_error"
    )
    message = error.message
    if overflow := error.overflow:
        # Agents recognize a full context by Anthropic's exact wording.
        # The prompt must leave room for one output token.
        sizes = f"{overflow.tokens} tokens > {overflow.context - 1} maximum"
        message = f"prompt is too long: {sizes}.{error.remedies}"
    body: dict[str, Any] = {"type": kind, "message": message}
    if error.code == THREAD_UNSUPPORTED:
        body["details"] = {"error_code": error.code}
    return {"type": "error", "error": body}
