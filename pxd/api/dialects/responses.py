"""Serves POST /v1/responses: OpenAI's Responses API, which Codex requires.

This node remembers the latest conversations, for `previous_response_id` and `item_reference`.
"""

import logging
import re
import time
from collections import OrderedDict
from collections.abc import Sequence
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from pxd.api.answers import Answer, Call, Dialect, Reply, event
from pxd.api.dialects.chat_completions import logprobs_object
from pxd.api.errors import ApiError
from pxd.api.fields import (
    ANY_OBJECT,
    Content,
    SamplingFields,
    TokenCount,
    content_text,
    decode_body,
    json_schema,
    offered,
    thinking_options,
)
from pxd.serving.requests.generation import (
    CallDelta,
    Constraint,
    Delta,
    InvalidRequest,
    Message,
    Tool,
    ToolCall,
)
from pxd.wire import MAX_LOGPROBS, Name

log = logging.getLogger("pxd.api")

MOST_REMEMBERED = 256
MOST_BYTES_REMEMBERED = 32 << 20

LOGPROBS = "message.output_text.logprobs"
SEALED = "reasoning.encrypted_content"
"""What clients ask to be included in a response."""
SEAL = "pxd:"
"""Begins thoughts that clients send back unread. With them, the prompt goes on as it was cached."""


class Item(msgspec.Struct, omit_defaults=True):
    """A message, a function call, its output, or the model's thoughts."""

    type: str = "message"
    id: str | None = None
    role: Literal["system", "developer", "user", "assistant"] | None = None
    content: Content = None
    summary: Content = None
    encrypted_content: str | None = None
    call_id: str | None = None
    name: str | None = None
    arguments: str | None = None
    input: str | None = None
    output: Content = None


class FlatTool(msgspec.Struct):
    type: str
    name: str | None = None
    description: str | None = None
    parameters: dict[str, Any] | None = None
    strict: bool | None = None


class FlatChoice(msgspec.Struct):
    type: str
    name: str | None = None
    mode: Literal["auto", "required"] = "required"
    tools: list[FlatTool] | None = None


class TextFormat(msgspec.Struct):
    type: Literal["text", "json_object", "json_schema"]
    schema: dict[str, Any] | None = None
    name: str = "answer"

    def constraint(self) -> Constraint | None:
        if self.type == "text":
            return None
        return ANY_OBJECT if self.schema is None else json_schema(self.schema)

    def shown(self) -> dict[str, Any]:
        more = {"name": self.name, "schema": self.schema or {}}
        return {"type": self.type, **(more if self.type == "json_schema" else {})}


class TextOptions(msgspec.Struct):
    format: TextFormat | None = None


class Reasoning(msgspec.Struct):
    effort: str | None = None


class ResponsesRequest(SamplingFields, kw_only=True):
    input: str | Annotated[list[Item], Meta(max_length=8192)] | None = None
    model: Name | None = None
    instructions: str | None = None
    max_output_tokens: TokenCount | None = None
    tools: Annotated[list[FlatTool], Meta(max_length=1024)] | None = None
    tool_choice: Literal["auto", "none", "required"] | FlatChoice | None = None
    parallel_tool_calls: bool | None = None
    text: TextOptions | None = None
    reasoning: Reasoning | None = None
    include: list[str] | None = None
    top_logprobs: Annotated[int, Meta(ge=0, le=MAX_LOGPROBS)] | None = None
    previous_response_id: str | None = None
    store: bool | None = None
    stream: bool | None = None
    user: str | None = None
    prompt_cache_key: str | None = None


class Memory:
    """The latest conversations of this node, by the responses that ended them."""

    def __init__(self) -> None:
        self._chats: OrderedDict[str, list[Item]] = OrderedDict()
        self._bytes = 0

    def chat(self, response: str) -> list[Item]:
        """Raises `InvalidRequest` for a response that is forgotten."""
        if response not in self._chats:
            raise _forgotten("previous_response_id", response)
        self._chats.move_to_end(response)
        return self._chats[response]

    def item(self, name: str, place: str) -> Item:
        """A part of a response. Raises `InvalidRequest` if that is forgotten."""
        chat = self._chats.get(f"resp_{name.partition('_')[2].partition('_')[0]}", [])
        found = next((item for item in reversed(chat) if item.id == name), None)
        if found is None:
            raise _forgotten(place, name)
        return found

    def add(self, response: str, chat: list[Item]) -> None:
        self._chats[response] = chat
        self._bytes += _size(chat)
        while len(self._chats) > MOST_REMEMBERED or self._bytes > MOST_BYTES_REMEMBERED:
            self._bytes -= _size(self._chats.popitem(last=False)[1])


def _size(chat: list[Item]) -> int:
    return len(msgspec.json.encode(chat))


def _forgotten(place: str, name: str) -> InvalidRequest:
    return InvalidRequest(
        f"{place}: this node does not remember {name[:64]!r}; send the whole conversation as "
        "`input`",
        param=place,
        code="previous_response_not_found",
    )


def dialect() -> Dialect:
    return Dialect({"/v1/responses": Responses().read}, "/v1/responses", error_body)


class Responses:
    """Reads requests; one for each node, as it has a memory."""

    def __init__(self) -> None:
        self._memory = Memory()

    def read(self, body: bytes) -> tuple[Call, Reply]:
        """Raises `InvalidRequest`."""
        request = decode_body(body, ResponsesRequest)
        before, given = request.previous_response_id, request.input
        new = [Item(role="user", content=given)] if isinstance(given, str) else given or []
        chat = [
            *(self._memory.chat(before) if before else ()),
            *(
                self._memory.item(item.id or "", f"input[{number}]")
                if item.type == "item_reference"
                else item
                for number, item in enumerate(new)
            ),
        ]
        messages = _messages(chat, len(chat) - len(new))
        if not messages:
            raise InvalidRequest("input: there is nothing to answer", param="input")
        told = (Message("system", request.instructions),) if request.instructions else ()
        form = request.text.format if request.text else None
        tools, must_call = _offered(request.tools or (), request.tool_choice)
        generation = request.generation(
            max_tokens=request.max_output_tokens,
            constraint=form.constraint() if form else None,
            options=thinking_options(request.reasoning.effort if request.reasoning else None),
            logprobs=request.top_logprobs or 0 if LOGPROBS in (request.include or ()) else None,
            tools=tools,
            must_call=must_call,
            one_call=request.parallel_tool_calls is False,
        )
        call = Call(
            model=request.model or None,
            prompts=((*told, *messages),),
            generation=generation,
            stream=bool(request.stream),
            user=request.user or "",
            session=request.prompt_cache_key or "",
        )
        memory = None if request.store is False else self._memory
        return call, ResponsesReply(request, chat, memory)


def _offered(tools: Sequence[FlatTool], choice: Any) -> tuple[tuple[Tool, ...], bool]:
    """The tools that run at the client. Others are a server's own, which pxd has none of."""
    if others := sorted({tool.type[:64] for tool in tools} - {"function"}):
        log.info("a client offers tools that pxd does not know: %s", ", ".join(others))
    known = [
        Tool(tool.name, tool.description or "", tool.parameters or {}, bool(tool.strict))
        for tool in tools
        if tool.type == "function" and tool.name
    ]
    if not isinstance(choice, FlatChoice):
        return offered(known, choice)
    chosen = [FlatTool(choice.type, choice.name)] if choice.tools is None else choice.tools
    return offered(known, choice.mode, [tool.name or tool.type for tool in chosen])


def _messages(chat: Sequence[Item], before: int) -> list[Message]:
    """The first `before` items were not in this request."""
    turns: list[list[Message]] = []
    called = False
    for number, item in enumerate(chat, -before):
        place = f"input[{number}]"
        match item.type:
            case "message":
                text = content_text(item.content, f"{place}.content")
                message = Message(item.role or "user", text)
            case "reasoning":
                sealed = item.encrypted_content or ""
                text = content_text(item.content or item.summary, f"{place}.content")
                own = sealed.removeprefix(SEAL) if sealed.startswith(SEAL) else text
                message = Message("assistant", "", own)
            case "function_call" | "custom_tool_call":
                written = msgspec.json.encode({"input": item.input}).decode()
                arguments = item.arguments or ("{}" if item.input is None else written)
                call = ToolCall(item.call_id or "", item.name or "", arguments)
                message = Message("assistant", "", calls=(call,))
            case "function_call_output" | "custom_tool_call_output":
                text = content_text(item.output, f"{place}.output")
                message = Message("tool", text, answers=item.call_id or "")
            case other:
                # What a server's own tools did at another provider.
                log.info("leaving out %s of type %r", place, other[:64])
                continue
        goes_on = bool(turns) and turns[-1][0].role == message.role == "assistant"
        if goes_on and not (called and message.content):
            turns[-1].append(message)
        else:
            turns.append([message])
            called = False
        called = called or bool(message.calls)
    return [_joined(turn) for turn in turns]


def _joined(turn: list[Message]) -> Message:
    """Thoughts, text and calls of one turn come as items of their own."""
    if len(turn) == 1:
        return turn[0]
    return Message(
        "assistant",
        "".join(each.content for each in turn),
        "".join(each.thought for each in turn),
        tuple(call for each in turn for call in each.calls),
    )


class ResponsesReply(Reply):
    """Builds the items of a response as they grow. The last one is open while it may."""

    def __init__(self, request: ResponsesRequest, chat: list[Item], memory: Memory | None) -> None:
        self._request, self._chat, self._memory = request, chat, memory
        self._created = int(time.time())
        self._number = 0
        self._items: list[dict[str, Any]] = []

    def whole(self, answers: Sequence[Answer]) -> Any:
        [answer] = answers
        calls = tuple(
            CallDelta(index, call.arguments, call.id, call.name)
            for index, call in enumerate(answer.calls)
        )
        self.piece(
            answer, Delta(answer.text, 0, None, tuple(answer.logprobs), answer.thought, calls)
        )
        self.end(answers)
        return self._response(answer)

    def _response(self, answer: Answer) -> dict[str, Any]:
        status = {"": "in_progress", "length": "incomplete"}.get(answer.finish, "completed")
        request, form = self._request, self._request.text and self._request.text.format
        usage = {
            "input_tokens": answer.prompt_tokens,
            "input_tokens_details": {
                "cached_tokens": answer.cached_tokens,
                "cache_write_tokens": 0,
            },
            "output_tokens": answer.tokens,
            "output_tokens_details": {"reasoning_tokens": answer.thought_tokens},
            "total_tokens": answer.prompt_tokens + answer.tokens,
        }
        return {
            "id": f"resp_{answer.id}",
            "object": "response",
            "created_at": self._created,
            "status": status,
            "error": None,
            "incomplete_details": (
                {"reason": "max_output_tokens"} if status == "incomplete" else None
            ),
            "instructions": request.instructions,
            "max_output_tokens": request.max_output_tokens,
            "model": answer.model,
            "output": self._items,
            "parallel_tool_calls": request.parallel_tool_calls is not False,
            "previous_response_id": request.previous_response_id,
            "reasoning": {"effort": None, "summary": None},
            "store": self._memory is not None,
            "temperature": request.temperature,
            "text": {"format": form.shown() if form else {"type": "text"}},
            "tool_choice": request.tool_choice or "auto",
            "tools": [tool for tool in request.tools or () if tool.type == "function"],
            "top_p": request.top_p,
            "truncation": "disabled",
            "usage": usage if answer.finish else None,
            "metadata": {},
        }

    def _event(self, kind: str, **fields: Any) -> bytes:
        number, self._number = self._number, self._number + 1
        return event({"type": kind, "sequence_number": number, **fields}, kind)

    def _of_item(self, kind: str, **fields: Any) -> bytes:
        """An event on the last item."""
        place = {"item_id": self._items[-1]["id"], "output_index": len(self._items) - 1}
        return self._event(f"response.{kind}", **place, **fields)

    def begin(self, answers: Sequence[Answer]) -> bytes:
        response = self._response(answers[0])
        return self._event("response.created", response=response) + self._event(
            "response.in_progress", response=response
        )

    def piece(self, answer: Answer, delta: Delta, /) -> bytes:
        data = b""
        if delta.thought:
            data += self._turn_to("reasoning", answer)
            self._items[-1]["content"][0]["text"] += delta.thought
            data += self._of_item("reasoning_text.delta", content_index=0, delta=delta.thought)
        if delta.text:
            data += self._turn_to("message", answer)
            scored = logprobs_object(delta.logprobs)["content"]
            part = self._items[-1]["content"][0]
            part["text"] += delta.text
            part["logprobs"] += scored
            more = {"delta": delta.text, "logprobs": scored}
            data += self._of_item("output_text.delta", content_index=0, **more)
        for call in delta.calls:
            if call.id:
                named = {"call_id": call.id, "name": call.name, "arguments": ""}
                data += self._close() + self._open("function_call", answer, named)
            if call.arguments:
                self._items[-1]["arguments"] += call.arguments
                data += self._of_item("function_call_arguments.delta", delta=call.arguments)
        return data

    def _turn_to(self, kind: str, answer: Answer) -> bytes:
        """Have an item of this kind be the one that grows."""
        if self._items and self._items[-1]["type"] == kind:
            return b""
        data = self._close()
        if kind == "message":
            part = {"type": "output_text", "text": "", "annotations": [], "logprobs": []}
            data += self._open(kind, answer, {"role": "assistant", "content": []})
        else:
            part = {"type": "reasoning_text", "text": ""}
            data += self._open(kind, answer, {"summary": [], "content": []})
        self._items[-1]["content"] = [part]
        return data + self._of_item("content_part.added", content_index=0, part=part)

    def _open(self, kind: str, answer: Answer, content: dict[str, Any]) -> bytes:
        name = f"{_PREFIXES[kind]}_{answer.id}_{len(self._items)}"
        item = {"id": name, "type": kind, "status": "in_progress", **content}
        self._items.append(item)
        return self._event(
            "response.output_item.added", output_index=len(self._items) - 1, item=item
        )

    def _close(self, status: str = "completed") -> bytes:
        """End the item that grows, if any."""
        if not self._items:
            return b""
        item = self._items[-1]
        item["status"] = status
        if item["type"] == "function_call":
            named = {"name": item["name"], "arguments": item["arguments"]}
            data = self._of_item("function_call_arguments.done", **named)
        else:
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

    def end(self, answers: Sequence[Answer]) -> bytes:
        [answer] = answers
        data = b"" if self._items else self._turn_to("message", answer)
        status = "incomplete" if answer.finish == "length" else "completed"
        data += self._close(status)
        if self._memory is not None:
            said = msgspec.convert(self._items, list[Item])
            self._memory.add(f"resp_{answer.id}", [*self._chat, *said])
        return data + self._event(f"response.{status}", response=self._response(answer))

    def failure(self, error: ApiError) -> bytes:
        told = {"code": error.code or error.type, "message": error.message, "param": error.param}
        return self._event("error", **told)


_PREFIXES = {"message": "msg", "reasoning": "rs", "function_call": "fc"}


def error_body(error: ApiError) -> dict[str, Any]:
    """The services call `messages` what is `input` here."""
    if error.param == "messages":
        error.param, error.message = "input", re.sub(r"^messages(\[\d+\])?", "input", error.message)
    return error.body()
