"""Serves POST /v1/responses: OpenAI's Responses API, which Codex requires.

This node remembers the latest conversations, for `previous_response_id` and `item_reference`.
"""

import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from pxd.api.body_size import decoded_size
from pxd.api.client_tools import custom_arguments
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
from pxd.api.fields import Label, decode_body, decode_json
from pxd.api.message_content import (
    MAX_MESSAGES,
    ContentPart,
    Piece,
    content_pieces,
    joined,
    message_of,
)
from pxd.api.response_format import ResponseFormat
from pxd.api.sampling_params import ReasoningFields, TokenCount
from pxd.api.tool_choice import MAX_TOOLS, Arguments, arguments_text
from pxd.api.unsupported_fields import refused
from pxd.serving.requests.generation import (
    CallDelta,
    Delta,
    InvalidRequest,
    Message,
    ToolCall,
)
from pxd.serving.requests.reasoning_effort import thinking_options
from pxd.wire import MAX_LOGPROBS, Name

LOGPROBS = "message.output_text.logprobs"
SEALED = "reasoning.encrypted_content"
"""What clients ask to be included in a response."""
SEAL = "pxd:"
"""The prefix of reasoning that clients send back unread, so that the next turn hits the prefix
cache."""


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
    """Those that a tool search has found, or that are added here."""

    @property
    def is_reference(self) -> bool:
        """References need no type."""
        bare = self.type == "message" and self.id and not self.role and self.content is None
        return self.type == "item_reference" or bool(bare)


class TextOptions(msgspec.Struct):
    format: ResponseFormat | None = None


class ReasoningOptions(msgspec.Struct):
    effort: str | None = None
    max_tokens: TokenCount | None = None
    """OpenRouter's."""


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
    """Reads requests; one for each node, as it stores responses."""

    def __init__(self) -> None:
        self._store = ResponseStore()

    def read(self, body: bytes, owner: str = "") -> tuple[ApiRequest, ResponseFormatter]:
        """Only requests of the same `owner` find a stored response. Raises `InvalidRequest`."""
        request = decode_body(body, ResponsesRequest)
        given = request.input
        new = [Item(role="user", content=given)] if isinstance(given, str) else given or []
        chat, texts, referenced = self._expand(owner, request.previous_response_id, new)
        store = None
        if request.store is not False and (stored := _stored(chat, texts)).fits:
            store = partial(self._keep, owner, stored)
            # A second copy; of the first, a quarter is freed when its base64 is decoded.
            referenced += sum(map(len, stored.items[len(texts) :])) * 3 // 4
        messages = _messages(chat, len(chat) - len(new))
        if not messages:
            raise InvalidRequest("input: there is nothing to answer", param="input")
        system = (Message("system", request.instructions),) if request.instructions else ()
        form = request.text.format if request.text else None
        added = (tool for item in chat for tool in item.tools or ())
        client_tools = ClientTools([*(request.tools or ()), *added])
        tools, must_call = client_tools.offered(request.tool_choice)
        reasoning = request.reasoning or ReasoningOptions()
        generation = request.generation(
            max_tokens=request.max_output_tokens,
            constraint=form.constraint("text.format") if form else None,
            options=thinking_options(reasoning.effort),
            reasoning_budget=request.reasoning_budget(reasoning.max_tokens),
            logprobs=request.top_logprobs or 0 if LOGPROBS in (request.include or ()) else None,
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
            referenced_bytes=referenced,
            keep_alive=request.keep_alive_s(),
        )
        return parsed, ResponsesFormatter(request, store, client_tools)

    def _expand(
        self, owner: str, before: str | None, new: list[Item]
    ) -> tuple[list[Item], list[bytes], int]:
        """The whole conversation, the JSON of the items before the `new` ones, and the bytes that
        its references add. They are measured before they are decoded, since a short request can
        name one long item many times."""
        stored = self._store.get(owner, before) if before else StoredResponse([], {})
        if stored is None:
            raise _forgotten("previous_response_id", before or "")
        texts, parts = stored.items, list(stored.items)
        for number, item in enumerate(new):
            if item.is_reference:
                name = item.id or ""
                stored = self._store.get(owner, f"resp_{name.partition('_')[2].partition('_')[0]}")
                if stored is None or name not in stored.named:
                    raise _forgotten(f"input[{number}]", name)
                parts.append(stored.named[name])
        if sum(map(len, parts)) > MAX_STORED_BYTES or len(parts) > MAX_MESSAGES:
            raise _too_long()
        text = b"[%b]" % b",".join(parts)
        try:
            size, old = decoded_size(text), iter(decode_json(text, list[Item]))
        except ApiError as error:
            raise _too_long() from error
        chat = [next(old) for _ in texts]
        chat += [next(old) if item.is_reference else item for item in new]
        return chat, texts, size

    def _keep(self, owner: str, chat: StoredResponse, response: str, output: list[Item]) -> None:
        added = _stored(output, [])
        whole = StoredResponse(chat.items + added.items, chat.named | added.named)
        self._store.add(owner, response, whole)


def _stored(chat: list[Item], first: list[bytes]) -> StoredResponse:
    """`first` is the JSON of the first items, which the store has already."""
    encode = msgspec.json.Encoder(enc_hook=lambda file: file.text).encode
    items = [*first, *map(encode, chat[len(first) :])]
    named = {item.id: text for item, text in zip(chat, items, strict=True) if item.id}
    return StoredResponse(items, named)


def _messages(chat: Sequence[Item], before: int) -> list[Message]:
    """The first `before` items were not in this request."""
    turns: list[list[Message]] = []
    said = False
    for number, item in enumerate(chat, -before):
        message = _message(item, f"input[{number}]")
        if message is None:
            continue
        # A turn of the assistant is reasoning, then one text, then calls.
        goes_on = bool(turns) and turns[-1][0].role == message.role == "assistant"
        goes_on = goes_on and not (message.images or turns[-1][0].images)
        if goes_on and not (said and (message.content or message.reasoning)):
            turns[-1].append(message)
        else:
            turns.append([message])
            said = False
        said = said or bool(message.content or message.calls)
    return [_joined(turn) for turn in turns]


def _message(item: Item, param: str) -> Message | None:
    """None for an item that has nothing for the model to read. Raises `InvalidRequest`."""
    match item.type:
        case "message":
            return message_of(item.role or "user", content_pieces(item.content, f"{param}.content"))
        case "agent_message":
            # Between Codex's agents. It takes a call's argument for encrypted, but pxd's are not.
            parts = item.content if isinstance(item.content, list) else []
            texts = [
                ItemPart(text=p.encrypted_content) if p.encrypted_content else p for p in parts
            ]
            return message_of("user", content_pieces(texts or item.content, f"{param}.content"))
        case "reasoning":
            sealed = item.encrypted_content or ""
            pieces = content_pieces(item.content or item.summary, f"{param}.content")
            said = message_of("assistant", pieces)
            if said.images:
                raise refused(f"{param}.content", "reasoning can only be text")
            own = sealed.removeprefix(SEAL) if sealed.startswith(SEAL) else said.content
            return Message("assistant", "", own)
        case "additional_tools" | "web_search_call":
            # Another provider's search comes without its results; the message after it has them.
            return None
        case "tool_search_call" | "tool_search_output" if not item.call_id:
            # A server's own search. The tools that it found are offered.
            return None
        case kind if kind in _CALLS:
            name = function_name(item.namespace, item.name or kind.removesuffix("_call"))
            call = ToolCall(item.call_id or item.id or "", name, _arguments(item))
            return Message("assistant", "", calls=(call,))
        case kind if kind == "tool_search_output" or kind.removesuffix("_output") in _CALLS:
            name = function_name(item.namespace, item.name) if item.name else ""
            call_id = item.call_id or item.id or ""
            return message_of("tool", _output(item, param), tool_call_id=call_id, name=name)
    raise refused(f"{param}.type", f"pxd cannot read items of type {item.type[:64]!r}")


def _arguments(call: Item) -> str:
    if call.type == "custom_tool_call":
        return custom_arguments(call.input or "")
    if isinstance(call.action, dict):
        # Without what pxd or the client has added to the model's call.
        given = call.action.items()
        return arguments_text({k: v for k, v in given if k != "type" and v not in (None, {})})
    return arguments_text(call.arguments or call.operation)


def _output(item: Item, param: str) -> list[Piece]:
    if item.type == "tool_search_output":
        return [f"Tools found: {', '.join(names_of(item.tools or ())) or 'none'}"]
    if item.type == "shell_call_output" and isinstance(item.output, list):
        return [msgspec.json.encode(item.output, enc_hook=_no_file).decode()]
    pieces = content_pieces(item.output, f"{param}.output")
    # A patch may have nothing but its status.
    return [item.status or "", *pieces] if item.type == "apply_patch_call_output" else pieces


def _no_file(_: object) -> None:
    raise refused("input", "the output of a shell can only be text")


def _joined(turn: list[Message]) -> Message:
    """Reasoning, text and calls of one turn come as items of their own."""
    if len(turn) == 1:
        return turn[0]
    return Message(
        "assistant",
        joined(each.content for each in turn),
        joined(each.reasoning for each in turn),
        tuple(call for each in turn for call in each.calls),
    )


class ResponsesFormatter(ResponseFormatter):
    """Builds the items of a response as they grow. The last one is open while it may."""

    keeps_logprobs = True

    def __init__(
        self,
        request: ResponsesRequest,
        store: Callable[[str, list[Item]], None] | None,
        tools: ClientTools,
    ) -> None:
        self._tools = tools
        self._request, self._store = request, store
        self._created = int(time.time())
        self._number = 0
        self._items: list[dict[str, Any]] = []

    def whole(self, choices: Sequence[Choice]) -> Any:
        [choice] = choices
        calls = tuple(
            CallDelta(index, call.arguments, call.id, call.name)
            for index, call in enumerate(choice.calls)
        )
        self.piece(
            choice, Delta(choice.text, 0, None, tuple(choice.logprobs), choice.reasoning, calls)
        )
        self.end(choices)
        return self._response(choice)

    def _response(self, choice: Choice) -> dict[str, Any]:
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
            "text": {"format": _shown(request.text.format if request.text else None)},
            "tool_choice": request.tool_choice or "auto",
            "tools": [tool for tool in request.tools or () if tool.type == "function"],
            "top_p": request.top_p,
            "truncation": "disabled",
            "usage": usage if choice.finish else None,
            "metadata": {},
        }

    def _event(self, kind: str, **fields: Any) -> bytes:
        number, self._number = self._number, self._number + 1
        return event({"type": kind, "sequence_number": number, **fields}, kind)

    def _of_item(self, kind: str, **fields: Any) -> bytes:
        """An event on the last item."""
        ids = {"item_id": self._items[-1]["id"], "output_index": len(self._items) - 1}
        return self._event(f"response.{kind}", **ids, **fields)

    def begin(self, choices: Sequence[Choice]) -> bytes:
        response = self._response(choices[0])
        return self._event("response.created", response=response) + self._event(
            "response.in_progress", response=response
        )

    def piece(self, choice: Choice, delta: Delta, /) -> bytes:
        data = b""
        if delta.reasoning:
            data += self._turn_to("reasoning", choice)
            self._items[-1]["content"][0]["text"] += delta.reasoning
            data += self._of_item("reasoning_text.delta", content_index=0, delta=delta.reasoning)
        if delta.text:
            data += self._turn_to("message", choice)
            scored = logprobs_object(delta.logprobs)["content"]
            part = self._items[-1]["content"][0]
            part["text"] += delta.text
            part["logprobs"] += scored
            more = {"delta": delta.text, "logprobs": scored}
            data += self._of_item("output_text.delta", content_index=0, **more)
        for call in delta.calls:
            grown = call.arguments
            if call.id:
                item = self._tools.item(call.name, call.arguments)
                field, _ = _STREAMED.get(item["type"], ("", ""))
                if field:
                    grown, item[field] = item[field], ""
                data += self._close() + self._open(
                    item["type"], choice, item | {"call_id": call.id}
                )
            if grown and self._items[-1]["type"] in _STREAMED:
                field, events = _STREAMED[self._items[-1]["type"]]
                self._items[-1][field] += grown
                data += self._of_item(f"{events}.delta", delta=grown)
        return data

    def keep_alive(self, choice: Choice) -> bytes:
        return self._event("response.in_progress", response=self._response(choice))

    def _turn_to(self, kind: str, choice: Choice) -> bytes:
        """Make an item of this kind the open one."""
        if self._items and self._items[-1]["type"] == kind:
            return b""
        data = self._close()
        if kind == "message":
            part = {"type": "output_text", "text": "", "annotations": [], "logprobs": []}
            data += self._open(kind, choice, {"role": "assistant", "content": []})
        else:
            part = {"type": "reasoning_text", "text": ""}
            data += self._open(kind, choice, {"summary": [], "content": []})
        self._items[-1]["content"] = [part]
        return data + self._of_item("content_part.added", content_index=0, part=part)

    def _open(self, kind: str, choice: Choice, content: dict[str, Any]) -> bytes:
        name = f"{_PREFIXES[kind]}_{choice.id}_{len(self._items)}"
        item = {"id": name, "type": kind, "status": "in_progress", **content}
        self._items.append(item)
        return self._event(
            "response.output_item.added", output_index=len(self._items) - 1, item=item
        )

    def _close(self, status: str = "completed") -> bytes:
        """Close the open item, if any."""
        if not self._items:
            return b""
        item = self._items[-1]
        # Calls are whole, even if the output was truncated after them.
        item["status"] = "completed" if item["type"] in _CALLS else status
        data = b""
        if item["type"] in _STREAMED:
            field, events = _STREAMED[item["type"]]
            data = self._of_item(f"{events}.done", name=item["name"], **{field: item[field]})
        elif "content" in item:
            [part] = item["content"]
            kind = part["type"]
            if kind == "reasoning_text" and SEALED in (self._request.include or ()):
                item["encrypted_content"] = SEAL + part["text"]
            scored = {"logprobs": part["logprobs"]} if kind == "output_text" else {}
            data = self._of_item(f"{kind}.done", content_index=0, text=part["text"], **scored)
            data += self._of_item("content_part.done", content_index=0, part=part)
        return data + self._event(
            "response.output_item.done", output_index=len(self._items) - 1, item=item
        )

    def end(self, choices: Sequence[Choice]) -> bytes:
        [choice] = choices
        data = b"" if self._items else self._turn_to("message", choice)
        status = "incomplete" if choice.finish == "length" else "completed"
        data += self._close(status)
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
_PREFIXES = {"message": "msg", "reasoning": "rs", **_CALLS}
"""The prefixes of item ids."""
_STREAMED = {
    "function_call": ("arguments", "function_call_arguments"),
    "custom_tool_call": ("input", "custom_tool_call_input"),
}
"""The field of a call that comes in deltas, and the name of their events."""


def _shown(form: ResponseFormat | None) -> dict[str, Any]:
    if form is not None and form.type == "json_schema":
        return {"type": form.type, "name": form.name, "schema": form.schema or {}}
    return {"type": form.type if form else "text"}


def error_body(error: ApiError) -> dict[str, Any]:
    """The services call `messages` what is `input` here."""
    if error.param == "messages":
        error.param = "input"
    return error.body()
