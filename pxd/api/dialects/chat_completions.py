"""Serves POST /v1/chat/completions: OpenAI's chat API, plus vLLM's extra parameters.

`timeout` is LiteLLM's: the response must be complete within that many seconds.
"""

import time
from collections.abc import Container, Sequence
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from pxd.api.attachments import refused_attachment
from pxd.api.client_tools import CustomFormat, custom_arguments, custom_input, custom_tool
from pxd.api.dialects.base import (
    MAX_CHOICES,
    ApiDialect,
    ApiRequest,
    Choice,
    ResponseFormatter,
    event,
)
from pxd.api.fields import Label, decode_body
from pxd.api.message_content import (
    MAX_MESSAGES,
    Content,
    content_pieces,
    message_of,
    unsupported_part,
)
from pxd.api.response_format import ResponseFormat
from pxd.api.sampling_params import ReasoningFields, TokenCount
from pxd.api.tool_choice import (
    MAX_TOOL_NAME,
    MAX_TOOLS,
    Arguments,
    Function,
    FunctionTool,
    arguments_text,
    offered,
)
from pxd.api.unsupported_fields import refused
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
from pxd.serving.requests.reasoning_effort import thinking_options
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

    def call(self, number: int, param: str) -> ToolCall:
        id = self.id or f"call_{number}"
        if self.custom:
            return ToolCall(id, self.custom.name, custom_arguments(self.custom.input))
        if self.function is None:
            raise _missing(f"{param}.tool_calls[{number}].function")
        return ToolCall(id, self.function.name, arguments_text(self.function.arguments))


class CustomTool(msgspec.Struct):
    name: Annotated[str, Meta(min_length=1, max_length=MAX_TOOL_NAME)]
    description: str | None = None
    format: CustomFormat | None = None


class ChatTool(msgspec.Struct):
    type: Literal["function", "custom"] = "function"
    function: Function | None = None
    custom: CustomTool | None = None

    def tool(self, param: str) -> Tool:
        if self.type == "function" and self.function:
            return FunctionTool(self.function).tool()
        if self.type == "custom" and self.custom:
            return custom_tool(self.custom.name, self.custom.description or "", self.custom.format)
        raise _missing(f"{param}.{self.type}")


def _missing(param: str) -> InvalidRequest:
    return InvalidRequest(f"{param}: this field is required", param=param)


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
    custom: CustomTool | None = None
    allowed_tools: AllowedTools | None = None


class OpenRouterReasoning(msgspec.Struct):
    """OpenRouter's parameter for reasoning effort."""

    effort: str | None = None
    enabled: bool | None = None
    max_tokens: TokenCount | None = None


class DeepSeekThinking(msgspec.Struct):
    """DeepSeek's and GLM's switch for reasoning. LiteLLM adds Anthropic's budget."""

    type: str
    budget_tokens: TokenCount | None = None


class ChatRequest(ReasoningFields, kw_only=True):
    messages: Annotated[list[ChatMessage], Meta(min_length=1, max_length=MAX_MESSAGES)]
    model: Name | None = None
    max_completion_tokens: TokenCount | None = None
    n: Annotated[int, Meta(ge=1, le=MAX_CHOICES)] | None = None
    logprobs: bool | None = None
    top_logprobs: Annotated[int, Meta(ge=0, le=MAX_LOGPROBS)] | None = None
    stream: bool | None = None
    stream_options: StreamOptions | None = None
    tools: Annotated[list[ChatTool], Meta(max_length=MAX_TOOLS)] | None = None
    tool_choice: Literal["auto", "none", "required"] | ToolChoice | None = None
    parallel_tool_calls: bool | None = None
    response_format: ResponseFormat | None = None
    reasoning_effort: str | None = None
    reasoning: OpenRouterReasoning | None = None
    thinking: DeepSeekThinking | None = None
    enable_thinking: bool | None = None
    continue_final_message: bool | None = None
    add_generation_prompt: bool | None = None
    user: Label | None = None
    prompt_cache_key: Label | None = None
    session_id: Label | None = None


def dialect() -> ApiDialect:
    return ApiDialect({"/v1/chat/completions": read})


def read(body: bytes) -> tuple[ApiRequest, "ChatFormatter"]:
    """Raises `InvalidRequest`, with `param` naming the field where there is one."""
    request = decode_body(body, ChatRequest)
    tools, must_call = _offered(request.tools or (), request.tool_choice)
    goes_on = request.messages[-1].role == "assistant"
    if (request.continue_final_message or request.add_generation_prompt is False) and not goes_on:
        raise refused("continue_final_message", "only an assistant message can be continued")
    if (request.continue_final_message is False or request.add_generation_prompt) and goes_on:
        raise refused("continue_final_message", "a final assistant message is always continued")
    form, options = request.response_format, request.stream_options
    generation = request.generation(
        max_tokens=request.max_completion_tokens,
        constraint=form.constraint("response_format") if form else None,
        options=thinking_options(_reasoning_effort(request)),
        reasoning_budget=request.reasoning_budget(
            request.reasoning.max_tokens if request.reasoning else None,
            request.thinking.budget_tokens if request.thinking else None,
        ),
        logprobs=_logprobs_wanted(request),
        tools=tools,
        must_call=must_call,
        one_call=request.parallel_tool_calls is False,
    )
    messages = tuple(
        _message(message, f"messages[{number}]") for number, message in enumerate(request.messages)
    )
    parsed = ApiRequest(
        model=request.model or None,
        prompts=(messages,),
        generation=generation,
        n=request.n or 1,
        stream=bool(request.stream),
        user=request.user or "",
        keep_alive=request.keep_alive_s(),
        session=request.session_id or request.prompt_cache_key or "",
    )
    custom = {tool.custom.name for tool in request.tools or () if tool.custom}
    return parsed, ChatFormatter(custom, include_usage=bool(options and options.include_usage))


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


def _reasoning_effort(request: ChatRequest) -> str | bool | None:
    reasoning = request.reasoning or OpenRouterReasoning()
    settings = (
        request.reasoning_effort,
        reasoning.effort,
        reasoning.enabled,
        request.enable_thinking,
        request.thinking.type != "disabled" if request.thinking else None,
    )
    return next((setting for setting in settings if setting is not None), None)


def _logprobs_wanted(request: ChatRequest) -> int | None:
    if request.logprobs:
        return request.top_logprobs or 0
    if request.top_logprobs:
        raise InvalidRequest(
            "top_logprobs: it requires `logprobs` to be true", param="top_logprobs"
        )
    return None


def _message(message: ChatMessage, param: str) -> Message:
    if message.function_call is not None:
        raise refused(f"{param}.function_call", "it is deprecated; use `tool_calls`")
    pieces = [*content_pieces(message.content, f"{param}.content"), message.refusal or ""]
    if message.audio:
        pieces.append(unsupported_part("audio", f"{param}.audio"))
    if message.images:
        why = "send images in `content`, as parts of type `image_url`"
        pieces.append(refused_attachment(why, f"{param}.images"))
    calls = (call.call(number, param) for number, call in enumerate(message.tool_calls or ()))
    return message_of(
        message.role,
        pieces,
        reasoning=message.reasoning_content or message.reasoning or "",
        calls=tuple(calls),
        tool_call_id=message.tool_call_id or "",
        name=message.name or "",
    )


def usage(choices: Sequence[Choice], n: int) -> dict[str, Any]:
    """Count each prompt once, although it has `n` choices."""
    prompt = sum(choice.prompt_tokens for choice in choices[::n])
    completion = sum(choice.tokens for choice in choices)
    return {
        "prompt_tokens": prompt,
        "completion_tokens": completion,
        "total_tokens": prompt + completion,
        "prompt_tokens_details": {
            "cached_tokens": sum(choice.cached_tokens for choice in choices[::n])
        },
        "completion_tokens_details": {
            "reasoning_tokens": sum(choice.reasoning_tokens for choice in choices)
        },
    }


class ChatFormatter(ResponseFormatter):
    def __init__(self, custom: Container[str], *, include_usage: bool) -> None:
        """`custom` has the names of the tools that take free text."""
        self._custom = custom
        self._include_usage = include_usage
        self._began = 0
        self._head: dict[str, Any] = {}

    def _head_of(self, choices: Sequence[Choice], kind: str) -> dict[str, Any]:
        return {
            "id": f"chatcmpl-{choices[0].id}",
            "object": kind,
            "created": int(time.time()),
            "model": choices[0].model,
        }

    def whole(self, choices: Sequence[Choice]) -> Any:
        return {
            **self._head_of(choices, "chat.completion"),
            "choices": [_choice_json(choice, self._custom) for choice in choices],
            "usage": usage(choices, len(choices)),
        }

    def begin(self, choices: Sequence[Choice]) -> bytes:
        self._head = self._head_of(choices, "chat.completion.chunk")
        return b""

    def piece(self, choice: Choice, delta: Delta, /) -> bytes:
        # A comment, which clients skip. pxd's own page shows it.
        data = b": recovered\n\n" if choice.recovered else b""
        data += self._role(choice)
        piece: dict[str, Any] = {"reasoning_content": delta.reasoning} if delta.reasoning else {}
        if delta.text or (delta.logprobs and not piece):
            piece["content"] = delta.text
        if delta.calls:
            piece["tool_calls"] = [
                {"index": call.index, **_call(call, self._custom)} for call in delta.calls
            ]
        if piece:
            data += self._chunk(choice.index, piece, logprobs=delta.logprobs)
        if choice.finish:
            data += self._chunk(choice.index, {}, finish=choice.finish)
        return data

    def keep_alive(self, choice: Choice) -> bytes:
        return self._role(choice) or self._chunk(choice.index, {"content": ""})

    def _role(self, choice: Choice) -> bytes:
        """The first chunks of a choice and of all before it, unless they were sent. OpenAI's
        library fails if choices begin out of order."""
        new = range(self._began, choice.index + 1)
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

    def end(self, choices: Sequence[Choice]) -> bytes:
        data = b"data: [DONE]\n\n"
        if self._include_usage:
            data = (
                event({**self._head, "choices": [], "usage": usage(choices, len(choices))}) + data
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


def _choice_json(choice: Choice, custom: Container[str]) -> dict[str, Any]:
    message: dict[str, Any] = {"role": "assistant", "content": choice.text, "refusal": None}
    if choice.reasoning:
        message["reasoning_content"] = choice.reasoning
    if choice.calls:
        message["content"] = choice.text or None
        message["tool_calls"] = [_call(call, custom) for call in choice.calls]
    return {
        "index": choice.index,
        "message": message,
        "logprobs": logprobs_object(choice.logprobs) if choice.logprobs else None,
        "finish_reason": choice.finish,
    }


def logprobs_object(tokens: Sequence[TokenLogprobs]) -> dict[str, Any]:
    """The `logprobs` of a choice. `bytes` identifies tokens that are part of a character."""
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
