"""Formats responses and stream events for OpenAI's Responses API."""

import time
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from pxd.api.dialects.base import (
    Choice,
    ResponseFormatter,
    encode_sse_event,
)
from pxd.api.dialects.chat_completions import format_logprobs
from pxd.api.dialects.responses_tools import (
    ClientTools,
    ResponsesTool,
)
from pxd.api.dialects.responses_types import (
    CALL_ID_PREFIXES,
    INCLUDE_ENCRYPTED_REASONING,
    REASONING_PREFIX,
    Item,
    ResponsesRequest,
)
from pxd.api.errors import ApiError
from pxd.api.parsing.fields import first_not_none
from pxd.api.parsing.response_format import ResponseFormat
from pxd.api.parsing.thinking import ReasoningOptions
from pxd.serving.requests.generation import (
    CallDelta,
    Delta,
)

_ID_PREFIXES = {"message": "msg", "reasoning": "rs", **CALL_ID_PREFIXES}
"""The prefixes of item ids."""
_STREAMED_CALL_FIELDS = {
    "function_call": ("arguments", "function_call_arguments"),
    "custom_tool_call": ("input", "custom_tool_call_input"),
}
"""The field of a call that comes in deltas, and the name of their events."""


class ResponsesFormatter(ResponseFormatter):
    """Builds the output items of a response from its deltas.

    Only the last item is open and can grow. Each method that changes an item returns the events
    that describe the change. A message or reasoning item has exactly one content part.
    """

    keeps_logprobs = True

    def __init__(
        self,
        request: ResponsesRequest,
        store: Callable[[str, list[Item]], None] | None,
        tools: ClientTools,
    ) -> None:
        """`store(response_id, items)` saves the finished output. If None, nothing is saved."""
        self._tools = tools
        self._request = request
        self._store = store
        self._created = int(time.time())
        self._sequence_number = 0
        self._items: list[dict[str, Any]] = []

    def format_response(self, choices: Sequence[Choice]) -> Any:
        [choice] = choices
        # Build the items as a stream of one delta would, and discard the events.
        delta = Delta(
            choice.text,
            tokens=0,
            finish=None,
            logprobs=tuple(choice.logprobs),
            reasoning=choice.reasoning,
            calls=tuple(choice.calls),
        )
        self.format_delta(choice, delta)
        self.format_stream_end(choices)
        return self._build_response(choice)

    def _build_response(self, choice: Choice) -> dict[str, Any]:
        if not choice.finish_reason:
            status = "in_progress"
        elif choice.finish_reason == "length":
            status = "incomplete"
        else:
            status = "completed"
        request = self._request
        reasoning = request.reasoning or ReasoningOptions()
        # The model's defaults are unknown until it is loaded.
        sampling = choice.sampling or request
        usage = {
            "input_tokens": choice.prompt_tokens,
            "input_tokens_details": {
                "cached_tokens": choice.cached_tokens,
                "cache_write_tokens": 0,
            },
            "output_tokens": choice.output_tokens,
            "output_tokens_details": {"reasoning_tokens": choice.reasoning_tokens},
            "total_tokens": choice.prompt_tokens + choice.output_tokens,
        }
        return {
            "id": f"resp_{choice.id}",
            "object": "response",
            "created_at": self._created,
            "completed_at": int(time.time()) if status == "completed" else None,
            "status": status,
            "background": False,
            "error": None,
            "incomplete_details": (
                {"reason": "max_output_tokens"} if status == "incomplete" else None
            ),
            "instructions": request.instructions,
            "max_output_tokens": request.max_output_tokens,
            "model": choice.model,
            "output": self._items,
            "parallel_tool_calls": request.parallel_tool_calls is not False,
            "previous_response_id": request.previous_response_id,
            "reasoning": {"effort": reasoning.effort, "summary": reasoning.summary},
            "store": self._store is not None,
            "temperature": first_not_none(sampling.temperature, 1.0),
            "text": {"format": _format_json(request.text.format if request.text else None)},
            "tool_choice": request.tool_choice or "auto",
            "tools": [
                _format_function(tool) for tool in request.tools or () if tool.type == "function"
            ],
            "top_p": first_not_none(sampling.top_p, 1.0),
            "presence_penalty": sampling.presence_penalty or 0.0,
            "frequency_penalty": sampling.frequency_penalty or 0.0,
            "top_logprobs": request.top_logprobs or 0,
            "truncation": request.truncation or ("auto" if choice.drops_oldest else "disabled"),
            "usage": usage if choice.finish_reason else None,
            "metadata": request.metadata or {},
            "max_tool_calls": request.max_tool_calls,
            "prompt_cache_key": request.prompt_cache_key,
            "safety_identifier": request.safety_identifier,
            "service_tier": "default",
        }

    def _encode_event(self, kind: str, **fields: Any) -> bytes:
        number = self._sequence_number
        self._sequence_number += 1
        return encode_sse_event({"type": kind, "sequence_number": number, **fields}, kind)

    def _encode_item_event(self, kind: str, **fields: Any) -> bytes:
        """Return an event about the open item."""
        ids = {"item_id": self._items[-1]["id"], "output_index": len(self._items) - 1}
        return self._encode_event(f"response.{kind}", **ids, **fields)

    def format_stream_start(self, choices: Sequence[Choice]) -> bytes:
        response = self._build_response(choices[0])
        data = self._encode_event("response.created", response=response)
        return data + self._encode_event("response.in_progress", response=response)

    def format_delta(self, choice: Choice, delta: Delta, /) -> bytes:
        data = b""
        if delta.reasoning:
            data += self._switch_item("reasoning", choice)
            self._items[-1]["content"][0]["text"] += delta.reasoning
            data += self._encode_item_event(
                "reasoning_text.delta", content_index=0, delta=delta.reasoning
            )
        # Special tokens at the end have log probabilities, but no text that could open a message.
        is_in_message = bool(self._items) and self._items[-1]["type"] == "message"
        if delta.text or (delta.logprobs and is_in_message):
            data += self._switch_item("message", choice)
            logprobs = format_logprobs(delta.logprobs)["content"]
            part = self._items[-1]["content"][0]
            part["text"] += delta.text
            part["logprobs"] += logprobs
            data += self._encode_item_event(
                "output_text.delta", content_index=0, delta=delta.text, logprobs=logprobs
            )
        for call in delta.calls:
            data += self._add_call(choice, call)
        return data

    def _add_call(self, choice: Choice, call: CallDelta) -> bytes:
        """Open an item for a tool call, and send its arguments."""
        item = self._tools.build_call_item(call.name, call.arguments) | {"call_id": call.id}
        kind = item["type"]
        data = self._close_item()
        if kind not in _STREAMED_CALL_FIELDS:
            return data + self._open_item(kind, choice, item)
        # The item opens with this field empty, and the text follows as a delta.
        field, event_name = _STREAMED_CALL_FIELDS[kind]
        data += self._open_item(kind, choice, item | {field: ""})
        self._items[-1][field] = item[field]
        if item[field]:
            data += self._encode_item_event(f"{event_name}.delta", delta=item[field])
        return data

    def format_keep_alive(self, choice: Choice) -> bytes:
        return self._encode_event("response.in_progress", response=self._build_response(choice))

    def _switch_item(self, kind: str, choice: Choice) -> bytes:
        """Make an item of this kind the open one."""
        if self._items and self._items[-1]["type"] == kind:
            return b""
        data = self._close_item()
        if kind == "message":
            part = {"type": "output_text", "text": "", "annotations": [], "logprobs": []}
            data += self._open_item(kind, choice, {"role": "assistant", "content": []})
        else:
            part = {"type": "reasoning_text", "text": ""}
            data += self._open_item(kind, choice, {"summary": [], "content": []})
        self._items[-1]["content"] = [part]
        return data + self._encode_item_event("content_part.added", content_index=0, part=part)

    def _open_item(self, kind: str, choice: Choice, content: dict[str, Any]) -> bytes:
        item_id = f"{_ID_PREFIXES[kind]}_{choice.id}_{len(self._items)}"
        item = {"id": item_id, "type": kind, "status": "in_progress", **content}
        self._items.append(item)
        return self._encode_event(
            "response.output_item.added", output_index=len(self._items) - 1, item=item
        )

    def _close_item(self, status: str = "completed") -> bytes:
        """Close the open item, if any."""
        if not self._items:
            return b""
        item = self._items[-1]
        # Calls are whole, even if the output was truncated after them.
        item["status"] = "completed" if item["type"] in CALL_ID_PREFIXES else status
        data = b""
        if item["type"] in _STREAMED_CALL_FIELDS:
            field, event_name = _STREAMED_CALL_FIELDS[item["type"]]
            data = self._encode_item_event(
                f"{event_name}.done", name=item["name"], **{field: item[field]}
            )
        elif "content" in item:
            [part] = item["content"]
            kind = part["type"]
            if kind == "reasoning_text" and INCLUDE_ENCRYPTED_REASONING in (
                self._request.include or ()
            ):
                item["encrypted_content"] = REASONING_PREFIX + part["text"]
            extra = {"logprobs": part["logprobs"]} if kind == "output_text" else {}
            data = self._encode_item_event(
                f"{kind}.done", content_index=0, text=part["text"], **extra
            )
            data += self._encode_item_event("content_part.done", content_index=0, part=part)
        return data + self._encode_event(
            "response.output_item.done", output_index=len(self._items) - 1, item=item
        )

    def format_stream_end(self, choices: Sequence[Choice]) -> bytes:
        """Close the last item, and store the response. An empty output gets an empty message."""
        [choice] = choices
        data = b"" if self._items else self._switch_item("message", choice)
        status = "incomplete" if choice.finish_reason == "length" else "completed"
        data += self._close_item(status)
        if self._store is not None:
            self._store(f"resp_{choice.id}", msgspec.convert(self._items, list[Item]))
        return data + self._encode_event(
            f"response.{status}", response=self._build_response(choice)
        )

    def format_stream_error(self, choices: Sequence[Choice], error: ApiError, /) -> bytes:
        """Report an error twice: OpenAI's libraries raise at one event, and Codex at the other."""
        reason = {"code": error.code or error.type, "message": error.message}
        fields = {**reason, "param": error.param}
        data = self._encode_event("error", **fields, error={"type": error.type, **fields})
        response = self._build_response(choices[0]) | {"status": "failed", "error": reason}
        return data + self._encode_event("response.failed", response=response)


def _format_function(tool: ResponsesTool) -> dict[str, Any]:
    return {
        "type": tool.type,
        "name": tool.name,
        "description": tool.description,
        "parameters": tool.parameters,
        "strict": bool(tool.strict),
    }


def _format_json(text_format: ResponseFormat | None) -> dict[str, Any]:
    if text_format is not None and text_format.type == "json_schema":
        return {
            "type": text_format.type,
            "name": text_format.name,
            "schema": text_format.schema or {},
            "description": None,
            "strict": True,
        }
    return {"type": text_format.type if text_format else "text"}
