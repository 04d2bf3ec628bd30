"""Serves POST /v1/chat/completions: OpenAI's chat API, plus vLLM's extra parameters.

`timeout` is LiteLLM's: the answer must be complete within so many seconds.
"""

import time
from collections.abc import Container, Sequence
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from pxd.api.answers import MAX_ANSWERS, Answer, Call, Dialect, ResponseFormatter, event
from pxd.api.client_tools import CustomFormat, custom_arguments, custom_input, custom_tool
from pxd.api.fields import (
    MAX_MESSAGES,
    MAX_TOOL_NAME,
    MAX_TOOLS,
    Arguments,
    Content,
    Function,
    FunctionTool,
    Label,
    ResponseFormat,
    SamplingFields,
    TokenCount,
    arguments_text,
    content_text,
    decode_body,
    joined,
    offered,
    refused,
    text_only,
    thinking_options,
)
from pxd.serving.requests.generation import (
    CallDelta,
    Delta,
    InvalidRequest,
    Message,
    ScoredPiece,
    TokenLogprobs,
    Tool,
    ToolCall,
)
from pxd.wire import MAX_LOGPROBS, Name


class FunctionCall(msgspec.Struct):
    name: str
    arguments: Arguments = None


class CustomCall(msgspec.Struct):
    name: str
    input: str = ""


class ChatCall(msgspec.Struct):
    function: FunctionCall | None = None
    custom: CustomCall | None = None
    id: str | None = None

    def call(self, number: int, place: str) -> ToolCall:
        id = self.id or f"call_{number}"
        if self.custom:
            return ToolCall(id, self.custom.name, custom_arguments(self.custom.input))
        if self.function is None:
            raise _missing(f"{place}.tool_calls[{number}].function")
        return ToolCall(id, self.function.name, arguments_text(self.function.arguments))


class Custom(msgspec.Struct):
    name: Annotated[str, Meta(min_length=1, max_length=MAX_TOOL_NAME)]
    description: str | None = None
    format: CustomFormat | None = None


class ChatTool(msgspec.Struct):
    type: Literal["function", "custom"] = "function"
    function: Function | None = None
    custom: Custom | None = None

    def tool(self, place: str) -> Tool:
        if self.type == "function" and self.function:
            return FunctionTool(self.function).tool()
        if self.type == "custom" and self.custom:
            return custom_tool(self.custom.name, self.custom.description or "", self.custom.format)
        raise _missing(f"{place}.{self.type}")


def _missing(place: str) -> InvalidRequest:
    return InvalidRequest(f"{place}: this field is required", param=place)


class ChatMessage(msgspec.Struct):
    role: Literal["system", "developer", "user", "assistant", "tool"]
    content: Content = None
    refusal: str | None = None
    tool_calls: list[ChatCall] | None = None
    tool_call_id: str | None = None
    reasoning_content: str | None = None
    reasoning: str | None = None
    name: str | None = None
    function_call: Any = None
    audio: Any = None
    images: Any = None


class StreamOptions(msgspec.Struct):
    include_usage: bool | None = None


class AllowedTools(msgspec.Struct):
    mode: Literal["auto", "required"]
    tools: list[ChatTool]


class ToolChoice(msgspec.Struct):
    type: Literal["function", "custom", "allowed_tools"]
    function: Function | None = None
    custom: Custom | None = None
    allowed_tools: AllowedTools | None = None


class Reasoning(msgspec.Struct):
    """OpenRouter's way to say how much to think."""

    effort: str | None = None
    enabled: bool | None = None


class Thinking(msgspec.Struct):
    """DeepSeek's and GLM's way to say whether to think."""

    type: str


class ChatRequest(SamplingFields, kw_only=True):
    messages: Annotated[list[ChatMessage], Meta(min_length=1, max_length=MAX_MESSAGES)]
    model: Name | None = None
    max_completion_tokens: TokenCount | None = None
    n: Annotated[int, Meta(ge=1, le=MAX_ANSWERS)] | None = None
    logprobs: bool | None = None
    top_logprobs: Annotated[int, Meta(ge=0, le=MAX_LOGPROBS)] | None = None
    stream: bool | None = None
    stream_options: StreamOptions | None = None
    tools: Annotated[list[ChatTool], Meta(max_length=MAX_TOOLS)] | None = None
    tool_choice: Literal["auto", "none", "required"] | ToolChoice | None = None
    parallel_tool_calls: bool | None = None
    response_format: ResponseFormat | None = None
    reasoning_effort: str | None = None
    reasoning: Reasoning | None = None
    thinking: Thinking | None = None
    enable_thinking: bool | None = None
    continue_final_message: bool | None = None
    add_generation_prompt: bool | None = None
    user: Label | None = None
    prompt_cache_key: Label | None = None
    session_id: Label | None = None


def dialect() -> Dialect:
    return Dialect({"/v1/chat/completions": read})


def read(body: bytes) -> tuple[Call, "ChatFormatter"]:
    """Raises `InvalidRequest`, with `param` naming the field where there is one."""
    request = decode_body(body, ChatRequest)
    tools, must_call = _offered(request.tools or (), request.tool_choice)
    goes_on = request.messages[-1].role == "assistant"
    if (request.continue_final_message or request.add_generation_prompt is False) and not goes_on:
        raise refused("continue_final_message", "only the assistant's message can go on")
    if (request.continue_final_message is False or request.add_generation_prompt) and goes_on:
        raise refused("continue_final_message", "the assistant's last message always goes on")
    form, options = request.response_format, request.stream_options
    generation = request.generation(
        max_tokens=request.max_completion_tokens,
        constraint=form.constraint("response_format") if form else None,
        options=thinking_options(_thinking_wish(request)),
        logprobs=_logprobs_wanted(request),
        tools=tools,
        must_call=must_call,
        one_call=request.parallel_tool_calls is False,
    )
    messages = tuple(
        _message(message, f"messages[{number}]") for number, message in enumerate(request.messages)
    )
    call = Call(
        model=request.model or None,
        prompts=(messages,),
        generation=generation,
        choices=request.n or 1,
        stream=bool(request.stream),
        user=request.user or "",
        session=request.session_id or request.prompt_cache_key or "",
    )
    custom = {tool.custom.name for tool in request.tools or () if tool.custom}
    return call, ChatFormatter(custom, include_usage=bool(options and options.include_usage))


def _offered(tools: Sequence[ChatTool], choice: Any) -> tuple[tuple[Tool, ...], bool]:
    known = [tool.tool(f"tools[{number}]") for number, tool in enumerate(tools)]
    if not isinstance(choice, ToolChoice):
        return offered(known, choice)
    if allowed := choice.allowed_tools:
        return offered(
            known, allowed.mode, [tool.tool("tool_choice").name for tool in allowed.tools]
        )
    chosen = choice.function or choice.custom
    return offered(known, "required", [chosen.name] if chosen else [])


def _thinking_wish(request: ChatRequest) -> str | bool | None:
    reasoning = request.reasoning or Reasoning()
    wishes = (
        request.reasoning_effort,
        reasoning.effort,
        reasoning.enabled,
        request.enable_thinking,
        request.thinking.type != "disabled" if request.thinking else None,
    )
    return next((wish for wish in wishes if wish is not None), None)


def _logprobs_wanted(request: ChatRequest) -> int | None:
    if request.logprobs:
        return request.top_logprobs or 0
    if request.top_logprobs:
        raise InvalidRequest(
            "top_logprobs: it needs `logprobs` to be true as well", param="top_logprobs"
        )
    return None


def _message(message: ChatMessage, place: str) -> Message:
    if message.function_call is not None:
        raise refused(f"{place}.function_call", "it is out of date; use `tool_calls`")
    for kind in ("audio", "images"):
        if getattr(message, kind):
            raise text_only(kind, f"{place}.{kind}")
    return Message(
        message.role,
        joined((content_text(message.content, f"{place}.content"), message.refusal or "")),
        message.reasoning_content or message.reasoning or "",
        tuple(call.call(number, place) for number, call in enumerate(message.tool_calls or ())),
        message.tool_call_id or "",
        message.name or "",
    )


def usage(answers: Sequence[Answer], choices: int) -> dict[str, Any]:
    """`choices` answers to each prompt have computed it once."""
    prompt = sum(answer.prompt_tokens for answer in answers[::choices])
    completion = sum(answer.tokens for answer in answers)
    return {
        "prompt_tokens": prompt,
        "completion_tokens": completion,
        "total_tokens": prompt + completion,
        "prompt_tokens_details": {
            "cached_tokens": sum(answer.cached_tokens for answer in answers[::choices])
        },
        "completion_tokens_details": {
            "reasoning_tokens": sum(answer.reasoning_tokens for answer in answers)
        },
    }


class ChatFormatter(ResponseFormatter):
    def __init__(self, custom: Container[str], *, include_usage: bool) -> None:
        """`custom` has the names of the tools that take free text."""
        self._custom = custom
        self._include_usage = include_usage
        self._began = 0
        self._head: dict[str, Any] = {}

    def _head_of(self, answers: Sequence[Answer], kind: str) -> dict[str, Any]:
        return {
            "id": f"chatcmpl-{answers[0].id}",
            "object": kind,
            "created": int(time.time()),
            "model": answers[0].model,
        }

    def whole(self, answers: Sequence[Answer]) -> Any:
        return {
            **self._head_of(answers, "chat.completion"),
            "choices": [_choice(answer, self._custom) for answer in answers],
            "usage": usage(answers, len(answers)),
        }

    def begin(self, answers: Sequence[Answer]) -> bytes:
        self._head = self._head_of(answers, "chat.completion.chunk")
        return b""

    def piece(self, answer: Answer, delta: Delta, /) -> bytes:
        # A comment, which clients skip. pxd's own page shows it.
        data = b": recovered\n\n" if answer.recovered else b""
        data += self._role(answer)
        piece: dict[str, Any] = {"reasoning_content": delta.thought} if delta.thought else {}
        if delta.text or (delta.logprobs and not piece):
            piece["content"] = delta.text
        if delta.calls:
            piece["tool_calls"] = [
                {"index": call.index, **_call(call, self._custom)} for call in delta.calls
            ]
        if piece:
            data += self._chunk(answer.index, piece, logprobs=delta.logprobs)
        if answer.finish:
            data += self._chunk(answer.index, {}, finish=answer.finish)
        return data

    def keep_alive(self, answer: Answer) -> bytes:
        return self._role(answer) or self._chunk(answer.index, {"content": ""})

    def _role(self, answer: Answer) -> bytes:
        """The first chunks of an answer and of all before it, unless they were sent. OpenAI's
        library fails if choices begin out of order."""
        new = range(self._began, answer.index + 1)
        self._began += len(new)
        return b"".join(self._chunk(index, {"role": "assistant", "content": ""}) for index in new)

    def _chunk(
        self,
        index: int,
        delta: dict[str, Any],
        finish: str | None = None,
        logprobs: Sequence[TokenLogprobs] = (),
    ) -> bytes:
        choice = {
            "index": index,
            "delta": delta,
            "logprobs": logprobs_object(logprobs) if logprobs else None,
            "finish_reason": finish,
        }
        chunk = {**self._head, "choices": [choice]}
        return event(chunk | {"usage": None} if self._include_usage else chunk)

    def end(self, answers: Sequence[Answer]) -> bytes:
        data = b"data: [DONE]\n\n"
        if self._include_usage:
            data = (
                event({**self._head, "choices": [], "usage": usage(answers, len(answers))}) + data
            )
        return data


def _call(call: ToolCall | CallDelta, custom: Container[str]) -> dict[str, Any]:
    if call.name in custom:
        called = {"name": call.name, "input": custom_input(call.arguments)}
        return {"id": call.id, "type": "custom", "custom": called}
    return {
        **({"id": call.id, "type": "function"} if call.id else {}),
        "function": {**({"name": call.name} if call.name else {}), "arguments": call.arguments},
    }


def _choice(answer: Answer, custom: Container[str]) -> dict[str, Any]:
    message: dict[str, Any] = {"role": "assistant", "content": answer.text, "refusal": None}
    if answer.thought:
        message["reasoning_content"] = answer.thought
    if answer.calls:
        message["content"] = answer.text or None
        message["tool_calls"] = [_call(call, custom) for call in answer.calls]
    return {
        "index": answer.index,
        "message": message,
        "logprobs": logprobs_object(answer.logprobs) if answer.logprobs else None,
        "finish_reason": answer.finish,
    }


def logprobs_object(tokens: Sequence[TokenLogprobs]) -> dict[str, Any]:
    """The `logprobs` of a choice. What a token is that is no whole character, its `bytes` say."""
    content = [
        {**_scored(token.token), "top_logprobs": [_scored(other) for other in token.top]}
        for token in tokens
    ]
    return {"content": content, "refusal": None}


def _scored(scored: ScoredPiece) -> dict[str, Any]:
    return {
        "token": scored.piece.decode("utf-8", "replace"),
        "logprob": scored.logprob,
        "bytes": list(scored.piece),
    }
