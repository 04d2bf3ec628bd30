"""Serves POST /v1/chat/completions: OpenAI's chat API, plus vLLM's extra parameters.

`timeout` is LiteLLM's: the response must be complete within that many seconds.
"""

import time
from collections.abc import Container, Sequence
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from pxd.api.dialects.base import (
    MAX_CHOICES,
    ApiDialect,
    ApiRequest,
    Choice,
    ResponseFormatter,
    count_usage,
    encode_sse_event,
)
from pxd.api.parsing.attachments import refused_attachment
from pxd.api.parsing.client_tools import (
    CustomFormat,
    decode_custom_input,
    encode_custom_input,
    wrap_custom_tool,
)
from pxd.api.parsing.fields import Label, decode_body
from pxd.api.parsing.message_content import (
    MAX_MESSAGES,
    Content,
    ContentPart,
    build_message,
    check_has_content,
    parse_content,
    reject_unsupported_part,
)
from pxd.api.parsing.response_format import ResponseFormat
from pxd.api.parsing.sampling_params import ReasoningFields, TokenCount
from pxd.api.parsing.tool_choice import (
    MAX_TOOL_NAME,
    MAX_TOOLS,
    Arguments,
    Function,
    FunctionTool,
    serialize_arguments,
)
from pxd.api.parsing.tool_history import ToolHistory
from pxd.api.parsing.unsupported_fields import unsupported_parameter_error
from pxd.bounds import Name
from pxd.request_options import MAX_LOGPROBS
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

    def to_tool_call(self, index: int, param: str) -> ToolCall:
        call_id = self.id or f"call_{index}"
        if self.custom:
            return ToolCall(call_id, self.custom.name, encode_custom_input(self.custom.input))
        if self.function is None:
            raise _missing_field_error(f"{param}.tool_calls[{index}].function")
        return ToolCall(call_id, self.function.name, serialize_arguments(self.function.arguments))


class CustomTool(msgspec.Struct):
    name: Annotated[str, Meta(min_length=1, max_length=MAX_TOOL_NAME)]
    description: str | None = None
    format: CustomFormat | None = None


class ChatTool(msgspec.Struct):
    type: Literal["function", "custom"] = "function"
    function: Function | None = None
    custom: CustomTool | None = None

    def to_tool(self, param: str) -> Tool:
        if self.type == "function" and self.function:
            return FunctionTool(self.function).to_tool()
        if self.type == "custom" and self.custom:
            return wrap_custom_tool(
                self.custom.name, self.custom.description or "", self.custom.format
            )
        raise _missing_field_error(f"{param}.{self.type}")


def _missing_field_error(param: str) -> InvalidRequest:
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
    tools: Annotated[list[ChatTool], Meta(max_length=MAX_TOOLS)] | None = None
    """The tools that a system message adds."""


class StreamOptions(msgspec.Struct):
    include_usage: bool | None = None
    continuous_usage_stats: bool | None = None
    """vLLM's field: each event has the usage of its choice so far."""


class AllowedTools(msgspec.Struct):
    mode: Literal["auto", "required"]
    tools: list[ChatTool]


class ToolChoice(msgspec.Struct):
    type: Literal["function", "custom", "allowed_tools"]
    function: Function | None = None
    custom: CustomTool | None = None
    allowed_tools: AllowedTools | None = None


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
    continue_final_message: bool | None = None
    add_generation_prompt: bool | None = None
    user: Label | None = None
    prompt_cache_key: Label | None = None
    session_id: Label | None = None


def dialect() -> ApiDialect:
    return ApiDialect({"/v1/chat/completions": parse_request})


def parse_request(body: bytes) -> tuple[ApiRequest, "ChatFormatter"]:
    """Parse a chat completion request. Raises `InvalidRequest`."""
    request = decode_body(body, ChatRequest, refuses_foreign=True)
    history = ToolHistory(_parse_tools(request.tools or (), "tools"))
    messages = tuple(
        _parse_message(message, f"messages[{index}]", history)
        for index, message in enumerate(request.messages)
    )
    tools, must_call = _apply_choice(history, request.tool_choice)
    _check_continuation(request)
    response_format = request.response_format
    generation = request.to_generation(
        max_tokens=request.max_completion_tokens,
        constraint=response_format.to_constraint("response_format") if response_format else None,
        reasoning_budget=request.reasoning_budget(),
        logprobs=_num_top_logprobs(request),
        tools=tools,
        must_call=must_call,
        one_call=request.parallel_tool_calls is False,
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
    added_tools = (tool for message in request.messages for tool in message.tools or ())
    all_tools = (*(request.tools or ()), *added_tools)
    custom_tool_names = {tool.custom.name for tool in all_tools if tool.custom}
    return parsed, ChatFormatter(custom_tool_names, request.stream_options or StreamOptions())


def _check_continuation(request: ChatRequest) -> None:
    """Refuse flags that contradict pxd's rule: a final assistant message is always continued."""
    ends_with_assistant = request.messages[-1].role == "assistant"
    asks_to_continue = request.continue_final_message or request.add_generation_prompt is False
    asks_for_new_turn = request.continue_final_message is False or request.add_generation_prompt
    if asks_to_continue and not ends_with_assistant:
        raise unsupported_parameter_error(
            "continue_final_message", "only an assistant message can be continued"
        )
    if asks_for_new_turn and ends_with_assistant:
        raise unsupported_parameter_error(
            "continue_final_message", "a final assistant message is always continued"
        )


def _parse_tools(tools: Sequence[ChatTool], param: str) -> list[Tool]:
    return [tool.to_tool(f"{param}[{index}]") for index, tool in enumerate(tools)]


def _apply_choice(history: ToolHistory, choice: Any) -> tuple[tuple[Tool, ...], bool]:
    """Return the request's tools, and whether the model must call one."""
    if not isinstance(choice, ToolChoice):
        return history.apply_choice(choice)
    if allowed := choice.allowed_tools:
        names = [tool.to_tool("tool_choice").name for tool in allowed.tools]
        return history.apply_choice(allowed.mode, names)
    chosen = choice.function or choice.custom
    return history.apply_choice("required", [chosen.name] if chosen else [])


def _num_top_logprobs(request: ChatRequest) -> int | None:
    """Return how many alternatives to list for each token, or None for no log probabilities."""
    if request.logprobs:
        return request.top_logprobs or 0
    if request.top_logprobs:
        raise InvalidRequest(
            "top_logprobs: it requires `logprobs` to be true", param="top_logprobs"
        )
    return None


def _parse_message(message: ChatMessage, param: str, history: ToolHistory) -> Message:
    if message.tools and message.role == "assistant":
        raise unsupported_parameter_error(f"{param}.tools", "add tools in a system message")
    if message.function_call is not None:
        raise unsupported_parameter_error(
            f"{param}.function_call", "it is deprecated; use `tool_calls`"
        )
    if not (message.audio or message.images):
        check_has_content(message.role, message.content, f"{param}.content")
    thinking = []
    if message.role == "assistant" and isinstance(message.content, list):
        for index, part in enumerate(message.content):
            if part.type == "thinking":  # Mistral's reasoning
                thinking += parse_content(part.thinking, f"{param}.content[{index}].thinking")
                message.content[index] = ContentPart(text="")  # Errors keep their indices.
    pieces = [*parse_content(message.content, f"{param}.content"), message.refusal or ""]
    if message.audio:
        pieces.append(reject_unsupported_part("audio", f"{param}.audio"))
    if message.images:
        reason = "send images in `content`, as parts of type `image_url`"
        pieces.append(refused_attachment(reason, f"{param}.images"))
    reasoning = message.reasoning_content or message.reasoning
    calls = (call.to_tool_call(index, param) for index, call in enumerate(message.tool_calls or ()))
    return build_message(
        message.role,
        pieces,
        reasoning=reasoning or build_message("assistant", thinking).content,
        calls=tuple(calls),
        tool_call_id=message.tool_call_id or "",
        name=message.name or "",
        added_tools=history.add(_parse_tools(message.tools or (), f"{param}.tools")),
    )


def format_usage(choices: Sequence[Choice], n: int) -> dict[str, Any]:
    """Return OpenAI's `usage` object."""
    counts = count_usage(choices, n)
    return {
        "prompt_tokens": counts.input_tokens,
        "completion_tokens": counts.output_tokens,
        "total_tokens": counts.input_tokens + counts.output_tokens,
        "prompt_tokens_details": {"cached_tokens": counts.cached_tokens},
        "completion_tokens_details": {
            "reasoning_tokens": sum(choice.reasoning_tokens for choice in choices)
        },
    }


def format_running_usage(choice: Choice, *, has_output: bool = True) -> dict[str, int]:
    """Return the `usage` of one choice so far, for `continuous_usage_stats`."""
    output_tokens = choice.output_tokens if has_output else 0
    return {
        "prompt_tokens": choice.prompt_tokens,
        "completion_tokens": output_tokens,
        "total_tokens": choice.prompt_tokens + output_tokens,
    }


def format_empty_chunk(envelope: dict[str, Any], usage: dict[str, int] | None) -> bytes:
    """Return a keep-alive event for a client that has asked for usage.

    Benchmarks take the first chunk with a choice for the first token. Other clients may index
    `choices` blindly, but one that asks for usage has to expect an empty list.
    """
    return encode_sse_event({**envelope, "choices": [], "usage": usage})


class ChatFormatter(ResponseFormatter):
    """Formats a chat completion. The envelope is the fields that every chunk repeats."""

    def __init__(self, custom_tool_names: Container[str], options: StreamOptions) -> None:
        self._custom_tool_names = custom_tool_names
        self._options = options
        self._choices: Sequence[Choice] = ()
        self._num_started_choices = 0
        self._envelope: dict[str, Any] = {}

    def _build_envelope(self, choices: Sequence[Choice], kind: str) -> dict[str, Any]:
        return {
            "id": f"chatcmpl-{choices[0].id}",
            "object": kind,
            "created": int(time.time()),
            "model": choices[0].model,
        }

    def format_response(self, choices: Sequence[Choice]) -> Any:
        return {
            **self._build_envelope(choices, "chat.completion"),
            "choices": [_format_choice(choice, self._custom_tool_names) for choice in choices],
            "usage": format_usage(choices, len(choices)),
        }

    def format_stream_start(self, choices: Sequence[Choice]) -> bytes:
        self._envelope = self._build_envelope(choices, "chat.completion.chunk")
        self._choices = choices
        return b""

    def format_delta(self, choice: Choice, delta: Delta, /) -> bytes:
        # A comment, which clients skip. pxd's own page shows it.
        data = b": recovered\n\n" if choice.recovered else b""
        data += self._start_choices_up_to(choice)
        for part in delta.split_by_kind():
            data += self._encode_chunk(choice.index, self._format_part(part), None, part.logprobs)
        if choice.finish_reason:
            data += self._encode_chunk(choice.index, {}, finish=choice.finish_reason)
        return data

    def _format_part(self, part: Delta) -> dict[str, Any]:
        if part.calls:
            [call] = part.calls
            call_json = _format_call(call, self._custom_tool_names)
            return {"tool_calls": [{"index": call.index, **call_json}]}
        return {"reasoning_content": part.reasoning} if part.reasoning else {"content": part.text}

    def format_keep_alive(self, choice: Choice) -> bytes:
        if self._options.include_usage and choice.first_token_ns is None:
            usage = format_running_usage(choice) if self._options.continuous_usage_stats else None
            return format_empty_chunk(self._envelope, usage)
        return self._start_choices_up_to(choice) or self._encode_chunk(
            choice.index, {"content": ""}
        )

    def _start_choices_up_to(self, choice: Choice) -> bytes:
        """Return the opening chunk of this choice and of all earlier ones, unless already sent.

        OpenAI's library fails if choices begin out of order.
        """
        indices = range(self._num_started_choices, choice.index + 1)
        self._num_started_choices += len(indices)
        return b"".join(
            self._encode_chunk(index, {"role": "assistant", "content": ""}) for index in indices
        )

    def _encode_chunk(
        self,
        index: int,
        delta: dict[str, Any],
        finish: str | None = None,
        logprobs: Sequence[TokenLogprobs] = (),
    ) -> bytes:
        choice = {
            "index": index,
            "delta": delta,
            "logprobs": format_logprobs(logprobs) if logprobs else None,
            "finish_reason": finish,
        }
        chunk = {**self._envelope, "choices": [choice]}
        if self._options.continuous_usage_stats:
            is_opening = "role" in delta
            chunk["usage"] = format_running_usage(self._choices[index], has_output=not is_opening)
        elif self._options.include_usage:
            chunk["usage"] = None
        return encode_sse_event(chunk)

    def format_stream_end(self, choices: Sequence[Choice]) -> bytes:
        data = b""
        if self._options.include_usage:
            data = encode_sse_event(
                {**self._envelope, "choices": [], "usage": format_usage(choices, len(choices))}
            )
        return data + b"data: [DONE]\n\n"


def _format_call(call: CallDelta, custom_tool_names: Container[str]) -> dict[str, Any]:
    if call.name in custom_tool_names:
        called = {"name": call.name, "input": decode_custom_input(call.arguments)}
        return {"id": call.id, "type": "custom", "custom": called}
    function = {"name": call.name, "arguments": call.arguments}
    return {"id": call.id, "type": "function", "function": function}


def _format_choice(choice: Choice, custom_tool_names: Container[str]) -> dict[str, Any]:
    message: dict[str, Any] = {"role": "assistant", "content": choice.text, "refusal": None}
    if choice.reasoning:
        message["reasoning_content"] = choice.reasoning
    if choice.calls:
        message["content"] = choice.text or None
        message["tool_calls"] = [_format_call(call, custom_tool_names) for call in choice.calls]
    return {
        "index": choice.index,
        "message": message,
        "logprobs": format_logprobs(choice.logprobs) if choice.logprobs else None,
        "finish_reason": choice.finish_reason,
    }


def format_logprobs(tokens: Sequence[TokenLogprobs]) -> dict[str, Any]:
    """Return a choice's `logprobs`. Its `bytes` identify tokens that are part of a character."""
    content = [
        {
            **_format_logprob(token.token),
            "top_logprobs": [_format_logprob(other) for other in token.top],
        }
        for token in tokens
    ]
    return {"content": content, "refusal": None}


def _format_logprob(scored: ScoredPiece) -> dict[str, Any]:
    return {
        "token": scored.piece.decode("utf-8", "replace"),
        "logprob": scored.logprob,
        "bytes": list(scored.piece),
    }
