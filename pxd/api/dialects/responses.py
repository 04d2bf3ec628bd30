"""Serves POST /v1/responses: OpenAI's Responses API, which Codex requires.

This node remembers the latest conversations, for `previous_response_id` and `item_reference`.

In this API a conversation is a flat list of items: messages, reasoning, tool calls and their
outputs. `ResponsesParser` resolves references to stored items and merges items into chat messages.
`ResponsesFormatter` builds the output items, and stores the conversation at the end. `owner` is the
id of the caller's API key, and `param` the path of a field, for errors.
"""

import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from pxd.api.dialects.base import ApiDialect, ApiRequest, Choice, ResponseFormatter, event
from pxd.api.dialects.chat_completions import logprobs_object
from pxd.api.dialects.response_store import MAX_STORED_BYTES, ResponseStore, StoredResponse
from pxd.api.dialects.responses_tools import (
    ClientTools,
    FlatChoice,
    FlatTool,
    function_name,
    names_of,
)
from pxd.api.errors import ApiError
from pxd.api.http.body_size import decoded_size
from pxd.api.parsing.client_tools import custom_arguments
from pxd.api.parsing.fields import Label, decode_body, decode_json
from pxd.api.parsing.message_content import (
    MAX_MESSAGES,
    ContentPart,
    Piece,
    content_pieces,
    joined,
    message_of,
)
from pxd.api.parsing.response_format import ResponseFormat
from pxd.api.parsing.sampling_params import ReasoningFields, TokenCount
from pxd.api.parsing.tool_choice import MAX_TOOLS, Arguments, arguments_text
from pxd.api.parsing.unsupported_fields import refused
from pxd.serving.requests.generation import (
    CallDelta,
    Delta,
    InvalidRequest,
    Message,
    ToolCall,
)
from pxd.serving.requests.inputs.reasoning_effort import thinking_options
from pxd.wire import MAX_LOGPROBS, Name

# Values of a request's `include` field.
LOGPROBS = "message.output_text.logprobs"
SEALED = "reasoning.encrypted_content"

SEAL = "pxd:"
"""Marks pxd's own `encrypted_content`, which is the reasoning in plain text. Clients send it back
unread, so that the next turn hits the prefix cache.
"""


class ItemPart(ContentPart, omit_defaults=True):
    """A part of a message or a tool's result. A shell has one without a type for each command."""

    encrypted_content: str = ""
    stdout: str = ""
    stderr: str = ""
    outcome: dict[str, Any] | None = None


Parts = str | Annotated[list[ItemPart], Meta(max_length=MAX_MESSAGES)] | None


class Item(msgspec.Struct, omit_defaults=True):
    """A message, a tool call, its output, or the model's reasoning."""

    type: str = "message"
    id: str | None = None
    role: Literal["system", "developer", "user", "assistant"] | None = None
    content: Parts = None
    summary: Parts = None
    encrypted_content: str | None = None
    call_id: str | None = None
    name: str | None = None
    namespace: str | None = None
    arguments: Arguments = None
    input: str | None = None
    action: Arguments = None
    operation: dict[str, Any] | None = None
    output: Parts = None
    status: str | None = None
    execution: str | None = None
    tools: Annotated[list[FlatTool], Meta(max_length=MAX_TOOLS)] | None = None
    """The tools that a tool search has found, or that this item adds."""

    @property
    def is_reference(self) -> bool:
        """Whether the item refers to a stored one. Clients may send just an id, without a type."""
        bare = self.type == "message" and self.id and not self.role and self.content is None
        return self.type == "item_reference" or bool(bare)


class TextOptions(msgspec.Struct):
    format: ResponseFormat | None = None


class ReasoningOptions(msgspec.Struct):
    effort: str | None = None
    max_tokens: TokenCount | None = None
    """OpenRouter's field for the reasoning budget."""


class ResponsesRequest(ReasoningFields, kw_only=True):
    input: str | Annotated[list[Item], Meta(max_length=MAX_MESSAGES)] | None = None
    model: Name | None = None
    instructions: str | None = None
    max_output_tokens: TokenCount | None = None
    tools: Annotated[list[FlatTool], Meta(max_length=MAX_TOOLS)] | None = None
    tool_choice: Literal["auto", "none", "required"] | FlatChoice | None = None
    parallel_tool_calls: bool | None = None
    text: TextOptions | None = None
    reasoning: ReasoningOptions | None = None
    include: list[str] | None = None
    top_logprobs: Annotated[int, Meta(ge=0, le=MAX_LOGPROBS)] | None = None
    previous_response_id: str | None = None
    store: bool | None = None
    stream: bool | None = None
    user: Label | None = None
    prompt_cache_key: Label | None = None


def _forgotten(param: str, name: str) -> InvalidRequest:
    return InvalidRequest(
        f"{param}: this node does not remember {name[:64]!r}; send the whole conversation as "
        "`input`",
        param=param,
        code="previous_response_not_found",
    )


def _too_long() -> InvalidRequest:
    return InvalidRequest(
        "input: with the items that it refers to, the conversation is too long",
        param="input",
        code="context_length_exceeded",
    )


def dialect() -> ApiDialect:
    return ApiDialect({}, "/v1/responses", error_body, {"/v1/responses": ResponsesParser().read})


class ResponsesParser:
    """Parses requests, and owns the node's store of earlier responses."""

    def __init__(self) -> None:
        self._store = ResponseStore()

    def read(self, body: bytes, owner: str = "") -> tuple[ApiRequest, ResponseFormatter]:
        """Parse a request, which may refer to `owner`'s responses. Raises `InvalidRequest`."""
        request = decode_body(body, ResponsesRequest)
        if isinstance(request.input, str):
            new_items = [Item(role="user", content=request.input)]
        else:
            new_items = request.input or []
        chat, history_json, referenced_bytes = self._resolve_references(
            owner, request.previous_response_id, new_items
        )
        store = None
        if request.store is not False:
            stored = _to_stored(chat, history_json)
            if stored.fits:
                store = partial(self._store_response, owner, stored)
                # The caller's memory quota must also cover this copy of the new items. Only 3/4
                # is charged, as the request's own images shrink by 1/4 when base64 is decoded.
                new_bytes = sum(map(len, stored.items[len(history_json) :]))
                referenced_bytes += new_bytes * 3 // 4
        messages = _to_messages(chat, len(chat) - len(new_items))
        if not messages:
            raise InvalidRequest("input: there is nothing to answer", param="input")
        system = (Message("system", request.instructions),) if request.instructions else ()
        response_format = request.text.format if request.text else None
        added_tools = (tool for item in chat for tool in item.tools or ())
        client_tools = ClientTools([*(request.tools or ()), *added_tools])
        tools, must_call = client_tools.apply_choice(request.tool_choice)
        reasoning = request.reasoning or ReasoningOptions()
        wants_logprobs = LOGPROBS in (request.include or ())
        generation = request.generation(
            max_tokens=request.max_output_tokens,
            constraint=response_format.constraint("text.format") if response_format else None,
            options=thinking_options(reasoning.effort),
            reasoning_budget=request.reasoning_budget(reasoning.max_tokens),
            logprobs=(request.top_logprobs or 0) if wants_logprobs else None,
            tools=tools,
            must_call=must_call,
            one_call=request.parallel_tool_calls is False,
        )
        parsed = ApiRequest(
            model=request.model or None,
            prompts=((*system, *messages),),
            generation=generation,
            stream=bool(request.stream),
            user=request.user or "",
            session=request.prompt_cache_key or "",
            referenced_bytes=referenced_bytes,
            keep_alive=request.keep_alive_s(),
        )
        return parsed, ResponsesFormatter(request, store, client_tools)

    def _resolve_references(
        self, owner: str, previous_id: str | None, new_items: list[Item]
    ) -> tuple[list[Item], list[bytes], int]:
        """Prepend the previous response's items, and replace references by the stored items.

        Stored items are measured before they are decoded, since a short request can name one long
        item many times.

        Returns:
            The whole conversation, the JSON of each item before `new_items`, and the decoded size
            in bytes of all that came from the store.
        """
        stored = self._store.get(owner, previous_id) if previous_id else StoredResponse([], {})
        if stored is None:
            raise _forgotten("previous_response_id", previous_id or "")
        history_json = stored.items
        stored_json = list(stored.items)
        for index, item in enumerate(new_items):
            if item.is_reference:
                item_id = item.id or ""
                # The id of an output item is PREFIX_CHOICE_INDEX; see `_open_item`.
                choice_id = item_id.partition("_")[2].partition("_")[0]
                stored = self._store.get(owner, f"resp_{choice_id}")
                if stored is None or item_id not in stored.named:
                    raise _forgotten(f"input[{index}]", item_id)
                stored_json.append(stored.named[item_id])
        if sum(map(len, stored_json)) > MAX_STORED_BYTES or len(stored_json) > MAX_MESSAGES:
            raise _too_long()
        text = b"[%b]" % b",".join(stored_json)
        try:
            size = decoded_size(text)
            stored_items = iter(decode_json(text, list[Item]))
        except ApiError as error:
            raise _too_long() from error
        # `stored_items` yields the history first, and then one item for each reference.
        chat = [next(stored_items) for _ in history_json]
        chat += [next(stored_items) if item.is_reference else item for item in new_items]
        return chat, history_json, size

    def _store_response(
        self, owner: str, chat: StoredResponse, response_id: str, output: list[Item]
    ) -> None:
        added = _to_stored(output, [])
        whole = StoredResponse(chat.items + added.items, chat.named | added.named)
        self._store.add(owner, response_id, whole)


def _to_stored(chat: list[Item], history_json: list[bytes]) -> StoredResponse:
    """Encode a conversation for the store. `history_json` has its first items, already encoded."""
    encode = msgspec.json.Encoder(enc_hook=lambda file: file.text).encode
    items = [*history_json, *map(encode, chat[len(history_json) :])]
    named = {item.id: text for item, text in zip(chat, items, strict=True) if item.id}
    return StoredResponse(items, named)


def _to_messages(chat: Sequence[Item], num_history_items: int) -> list[Message]:
    """Convert items to messages, and merge the items that form one turn of the assistant.

    The first `num_history_items` were not in this request, and get negative indices in errors.
    """
    turns: list[list[Message]] = []
    turn_has_output = False
    for index, item in enumerate(chat, -num_history_items):
        message = _parse_item(item, f"input[{index}]")
        if message is None:
            continue
        # A turn of the assistant is reasoning, then one text, then calls.
        starts_over = turn_has_output and (message.content or message.reasoning)
        if turns and _can_merge(turns[-1][0], message) and not starts_over:
            turns[-1].append(message)
        else:
            turns.append([message])
            turn_has_output = False
        if message.content or message.calls:
            turn_has_output = True
    return [_merge_turn(turn) for turn in turns]


def _can_merge(first: Message, second: Message) -> bool:
    return first.role == second.role == "assistant" and not first.images and not second.images


def _parse_item(item: Item, param: str) -> Message | None:
    """Convert an item; None if it has nothing for the model to read. Raises `InvalidRequest`."""
    match item.type:
        case "message":
            return message_of(item.role or "user", content_pieces(item.content, f"{param}.content"))
        case "agent_message":
            # Sent between Codex's agents. Codex labels the text as encrypted, but pxd's is plain.
            parts = item.content if isinstance(item.content, list) else []
            texts = [
                ItemPart(text=part.encrypted_content) if part.encrypted_content else part
                for part in parts
            ]
            return message_of("user", content_pieces(texts or item.content, f"{param}.content"))
        case "reasoning":
            sealed = item.encrypted_content or ""
            pieces = content_pieces(item.content or item.summary, f"{param}.content")
            plain = message_of("assistant", pieces)
            if plain.images:
                raise refused(f"{param}.content", "reasoning can only be text")
            reasoning = sealed.removeprefix(SEAL) if sealed.startswith(SEAL) else plain.content
            return Message("assistant", "", reasoning=reasoning)
        case "additional_tools" | "web_search_call":
            # Another provider's search comes without its results; the message after it has them.
            return None
        case "tool_search_call" | "tool_search_output" if not item.call_id:
            # A server's own search. The tools that it found are offered.
            return None
        case kind if kind in _CALLS:
            name = function_name(item.namespace, item.name or kind.removesuffix("_call"))
            call = ToolCall(item.call_id or item.id or "", name, _call_arguments(item))
            return Message("assistant", "", calls=(call,))
        case kind if kind == "tool_search_output" or kind.removesuffix("_output") in _CALLS:
            name = function_name(item.namespace, item.name) if item.name else ""
            call_id = item.call_id or item.id or ""
            return message_of("tool", _tool_output(item, param), tool_call_id=call_id, name=name)
    raise refused(f"{param}.type", f"pxd cannot read items of type {item.type[:64]!r}")


def _call_arguments(call: Item) -> str:
    if call.type == "custom_tool_call":
        return custom_arguments(call.input or "")
    if isinstance(call.action, dict):
        # Leave out what pxd or the client has added to the model's call.
        arguments = {
            key: value
            for key, value in call.action.items()
            if key != "type" and value not in (None, {})
        }
        return arguments_text(arguments)
    return arguments_text(call.arguments or call.operation)


def _tool_output(item: Item, param: str) -> list[Piece]:
    if item.type == "tool_search_output":
        return [f"Tools found: {', '.join(names_of(item.tools or ())) or 'none'}"]
    if item.type == "shell_call_output" and isinstance(item.output, list):
        return [msgspec.json.encode(item.output, enc_hook=_refuse_file).decode()]
    pieces = content_pieces(item.output, f"{param}.output")
    # A patch may have nothing but its status.
    return [item.status or "", *pieces] if item.type == "apply_patch_call_output" else pieces


def _refuse_file(_: object) -> None:
    raise refused("input", "the output of a shell can only be text")


def _merge_turn(turn: list[Message]) -> Message:
    """Merge the reasoning, text and calls of a turn, which come as separate items."""
    if len(turn) == 1:
        return turn[0]
    return Message(
        "assistant",
        joined(message.content for message in turn),
        reasoning=joined(message.reasoning for message in turn),
        calls=tuple(call for message in turn for call in message.calls),
    )


class ResponsesFormatter(ResponseFormatter):
    """Builds the output items of a response from its deltas.

    Only the last item is open and can grow. Each method that changes an item returns the events
    that describe the change.
    """

    keeps_logprobs = True

    def __init__(
        self,
        request: ResponsesRequest,
        store: Callable[[str, list[Item]], None] | None,
        tools: ClientTools,
    ) -> None:
        self._tools = tools
        self._request = request
        self._store = store
        self._created = int(time.time())
        self._sequence_number = 0
        self._items: list[dict[str, Any]] = []

    def format_response(self, choices: Sequence[Choice]) -> Any:
        [choice] = choices
        calls = tuple(
            CallDelta(index, call.arguments, call.id, call.name)
            for index, call in enumerate(choice.calls)
        )
        # Build the items as a stream of one delta would, and discard the events.
        delta = Delta(
            choice.text,
            tokens=0,
            finish=None,
            logprobs=tuple(choice.logprobs),
            reasoning=choice.reasoning,
            calls=calls,
        )
        self.format_delta(choice, delta)
        self.end(choices)
        return self._response(choice)

    def _response(self, choice: Choice) -> dict[str, Any]:
        # The finish reason is empty while the model is still generating.
        status = {"": "in_progress", "length": "incomplete"}.get(choice.finish, "completed")
        request = self._request
        usage = {
            "input_tokens": choice.prompt_tokens,
            "input_tokens_details": {
                "cached_tokens": choice.cached_tokens,
                "cache_write_tokens": 0,
            },
            "output_tokens": choice.tokens,
            "output_tokens_details": {"reasoning_tokens": choice.reasoning_tokens},
            "total_tokens": choice.prompt_tokens + choice.tokens,
        }
        return {
            "id": f"resp_{choice.id}",
            "object": "response",
            "created_at": self._created,
            "status": status,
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
            "reasoning": {"effort": None, "summary": None},
            "store": self._store is not None,
            "temperature": request.temperature,
            "text": {"format": _format_json(request.text.format if request.text else None)},
            "tool_choice": request.tool_choice or "auto",
            "tools": [tool for tool in request.tools or () if tool.type == "function"],
            "top_p": request.top_p,
            "truncation": "disabled",
            "usage": usage if choice.finish else None,
            "metadata": {},
        }

    def _event(self, kind: str, **fields: Any) -> bytes:
        number = self._sequence_number
        self._sequence_number += 1
        return event({"type": kind, "sequence_number": number, **fields}, kind)

    def _item_event(self, kind: str, **fields: Any) -> bytes:
        """Return an event about the open item."""
        ids = {"item_id": self._items[-1]["id"], "output_index": len(self._items) - 1}
        return self._event(f"response.{kind}", **ids, **fields)

    def begin(self, choices: Sequence[Choice]) -> bytes:
        response = self._response(choices[0])
        data = self._event("response.created", response=response)
        return data + self._event("response.in_progress", response=response)

    def format_delta(self, choice: Choice, delta: Delta, /) -> bytes:
        data = b""
        if delta.reasoning:
            data += self._switch_item("reasoning", choice)
            self._items[-1]["content"][0]["text"] += delta.reasoning
            data += self._item_event("reasoning_text.delta", content_index=0, delta=delta.reasoning)
        if delta.text:
            data += self._switch_item("message", choice)
            logprobs = logprobs_object(delta.logprobs)["content"]
            part = self._items[-1]["content"][0]
            part["text"] += delta.text
            part["logprobs"] += logprobs
            data += self._item_event(
                "output_text.delta", content_index=0, delta=delta.text, logprobs=logprobs
            )
        for call in delta.calls:
            data += self._add_call_delta(choice, call)
        return data

    def _add_call_delta(self, choice: Choice, call: CallDelta) -> bytes:
        """Open an item if the delta begins a tool call, and append its arguments."""
        data = b""
        new_text = call.arguments
        if call.id:
            item = self._tools.item(call.name, call.arguments)
            if item["type"] in _STREAMED:
                # The item opens with this field empty, and the text follows as a delta.
                field, _ = _STREAMED[item["type"]]
                new_text = item[field]
                item[field] = ""
            data += self._close_item()
            data += self._open_item(item["type"], choice, item | {"call_id": call.id})
        if new_text and self._items[-1]["type"] in _STREAMED:
            field, event_name = _STREAMED[self._items[-1]["type"]]
            self._items[-1][field] += new_text
            data += self._item_event(f"{event_name}.delta", delta=new_text)
        return data

    def keep_alive(self, choice: Choice) -> bytes:
        return self._event("response.in_progress", response=self._response(choice))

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
        return data + self._item_event("content_part.added", content_index=0, part=part)

    def _open_item(self, kind: str, choice: Choice, content: dict[str, Any]) -> bytes:
        item_id = f"{_PREFIXES[kind]}_{choice.id}_{len(self._items)}"
        item = {"id": item_id, "type": kind, "status": "in_progress", **content}
        self._items.append(item)
        return self._event(
            "response.output_item.added", output_index=len(self._items) - 1, item=item
        )

    def _close_item(self, status: str = "completed") -> bytes:
        """Close the open item, if any."""
        if not self._items:
            return b""
        item = self._items[-1]
        # Calls are whole, even if the output was truncated after them.
        item["status"] = "completed" if item["type"] in _CALLS else status
        data = b""
        if item["type"] in _STREAMED:
            field, event_name = _STREAMED[item["type"]]
            data = self._item_event(f"{event_name}.done", name=item["name"], **{field: item[field]})
        elif "content" in item:
            [part] = item["content"]
            kind = part["type"]
            if kind == "reasoning_text" and SEALED in (self._request.include or ()):
                item["encrypted_content"] = SEAL + part["text"]
            extra = {"logprobs": part["logprobs"]} if kind == "output_text" else {}
            data = self._item_event(f"{kind}.done", content_index=0, text=part["text"], **extra)
            data += self._item_event("content_part.done", content_index=0, part=part)
        return data + self._event(
            "response.output_item.done", output_index=len(self._items) - 1, item=item
        )

    def end(self, choices: Sequence[Choice]) -> bytes:
        [choice] = choices
        data = b"" if self._items else self._switch_item("message", choice)
        status = "incomplete" if choice.finish == "length" else "completed"
        data += self._close_item(status)
        if self._store is not None:
            self._store(f"resp_{choice.id}", msgspec.convert(self._items, list[Item]))
        return data + self._event(f"response.{status}", response=self._response(choice))

    def failure(self, error: ApiError) -> bytes:
        fields = {"code": error.code or error.type, "message": error.message, "param": error.param}
        return self._event("error", **fields)


_CALLS = {
    "function_call": "fc",
    "custom_tool_call": "ctc",
    "local_shell_call": "lsh",
    "shell_call": "sh",
    "apply_patch_call": "apc",
    "tool_search_call": "tsc",
}
"""The item types that are tool calls, with the prefixes of their ids."""
_PREFIXES = {"message": "msg", "reasoning": "rs", **_CALLS}
"""The prefixes of item ids."""
_STREAMED = {
    "function_call": ("arguments", "function_call_arguments"),
    "custom_tool_call": ("input", "custom_tool_call_input"),
}
"""The field of a call that comes in deltas, and the name of their events."""


def _format_json(text_format: ResponseFormat | None) -> dict[str, Any]:
    if text_format is not None and text_format.type == "json_schema":
        return {
            "type": text_format.type,
            "name": text_format.name,
            "schema": text_format.schema or {},
        }
    return {"type": text_format.type if text_format else "text"}


def error_body(error: ApiError) -> dict[str, Any]:
    """Format an error. The field that `pxd.serving` calls `messages` is `input` in this API."""
    if error.param == "messages":
        error.param = "input"
    return error.body()
