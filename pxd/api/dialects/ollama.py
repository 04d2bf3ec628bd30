"""Serves the parts of Ollama's API that its clients use, such as chat and generate.

/api/chat takes messages and /api/generate one prompt. Either only loads or unloads the model if its
input is empty. Streams are lines of JSON instead of server-sent events.
"""

import re
import time
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from itertools import islice
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from pxd.api.dialects.base import ApiDialect, ApiRequest, Choice, RequestParser, ResponseFormatter
from pxd.api.dialects.chat_completions import format_logprobs
from pxd.api.errors import ApiError
from pxd.api.parsing.attachments import image_attachment
from pxd.api.parsing.fields import EncodedFile, decode_body
from pxd.api.parsing.message_content import MAX_MESSAGES, check_has_content
from pxd.api.parsing.response_format import ANY_OBJECT, build_json_constraint
from pxd.api.parsing.sampling_params import (
    REPEAT_LAST_N,
    Count,
    StopString,
    TokenCount,
    parse_stop_strings,
)
from pxd.api.parsing.thinking import ThinkingFields
from pxd.api.parsing.tool_choice import (
    MAX_TOOLS,
    Arguments,
    FunctionTool,
    apply_tool_choice,
    serialize_arguments,
)
from pxd.api.parsing.unsupported_fields import unsupported_parameter_error
from pxd.bounds import MAX_CONTEXT, Name
from pxd.cluster.model_settings import MAX_STOPS, Penalty, Probability, Repetition
from pxd.request_options import MAX_LOGPROBS
from pxd.serving.requests.generation import (
    CallDelta,
    Delta,
    Generation,
    Message,
    Sampling,
    ToolCall,
)
from pxd.text import encode_json_line

VERSION = "0.13.5"
"""The release of Ollama whose API this is; clients ask for it."""

_IMAGE_TAG = re.compile(r"\[img(?:-([0-9]{1,9}))?\]")
_BARE_TEMPLATE = re.compile(r"\{\{ *\.Prompt *\}\}")
_FormatOutput = Callable[[str, str, Sequence[CallDelta]], dict[str, Any]]
"""Turns text, reasoning and tool calls into the fields of a response."""
_TokenId = Annotated[int, Meta(ge=0, lt=1 << 31)]
Images = Annotated[list[EncodedFile], Meta(max_length=MAX_MESSAGES)] | None


class OllamaOptions(msgspec.Struct, kw_only=True):
    temperature: Annotated[float, Meta(ge=0, le=100)] | None = None
    top_p: Probability | None = None
    top_k: Count | None = None
    min_p: Probability | None = None
    repeat_penalty: Repetition | None = None
    repeat_last_n: TokenCount | None = None
    presence_penalty: Penalty | None = None
    frequency_penalty: Penalty | None = None
    num_predict: int | None = None
    seed: int | None = None
    think: bool | str | None = None
    mirostat: Any = None
    """Ignored, as Ollama does. In the other APIs it is llama.cpp's field, and refused."""
    stop: StopString | Annotated[list[StopString], Meta(max_length=MAX_STOPS)] | None = None


class OllamaFunctionCall(msgspec.Struct):
    name: str
    arguments: Arguments = None


class OllamaCall(msgspec.Struct):
    function: OllamaFunctionCall
    id: str = ""


class OllamaMessage(msgspec.Struct):
    role: Literal["system", "user", "assistant", "tool"]
    content: str | None = None
    thinking: str | None = None
    images: Images = None
    tool_calls: list[OllamaCall] | None = None
    tool_call_id: str | None = None
    tool_name: str | None = None
    name: str | None = None


class OllamaRequest(ThinkingFields, kw_only=True):
    model: Name
    stream: bool | None = None
    format: Literal["", "json"] | dict[str, Any] | None = None
    options: dict[str, Any] | None = None
    logprobs: bool | None = None
    top_logprobs: Annotated[int, Meta(ge=0, le=MAX_LOGPROBS)] | None = None

    def to_api_request(self, prompt: Any, **generation_fields: Any) -> ApiRequest:
        """Convert the fields that chat and generate share. Raises `InvalidRequest`."""
        options = decode_body(msgspec.json.encode(self.options or {}), OllamaOptions, "options.")
        max_tokens = options.num_predict or None
        if max_tokens is not None and max_tokens < 0:
            max_tokens = MAX_CONTEXT  # -1 means no limit, and -2 until the context is full.
        constraint = None
        if self.format:
            constraint = ANY_OBJECT if self.format == "json" else build_json_constraint(self.format)
        has_repeat_penalty = options.repeat_penalty not in (None, 1)
        generation = Generation(
            max_tokens=max_tokens,
            sampling=Sampling(
                temperature=options.temperature,
                top_p=options.top_p,
                top_k=options.top_k,
                min_p=options.min_p,
                repetition_penalty=options.repeat_penalty,
                repeat_last_n=options.repeat_last_n,
                default_repeat_last_n=REPEAT_LAST_N if has_repeat_penalty else None,
                presence_penalty=options.presence_penalty,
                frequency_penalty=options.frequency_penalty,
            ),
            # A negative seed asks for a random one. pxd's seeds have 63 bits.
            seed=None if options.seed is None or options.seed < 0 else options.seed % (1 << 63),
            stop=parse_stop_strings(options.stop),
            logprobs=(self.top_logprobs or 0) if self.logprobs else None,
            constraint=constraint,
            template_options=self.template_options(options.think),
            reasoning_budget=self.reasoning_budget(),
            cache_salt=self.cache_salt or "",
            **generation_fields,
        )
        return ApiRequest(
            model=self.model,
            prompts=(prompt,),
            generation=generation,
            stream=self.stream is not False,
            keep_alive=self.keep_alive_s(),
        )


class OllamaChatRequest(OllamaRequest, kw_only=True):
    messages: Annotated[list[OllamaMessage], Meta(max_length=MAX_MESSAGES)] | None = None
    tools: Annotated[list[FunctionTool], Meta(max_length=MAX_TOOLS)] | None = None
    truncate: bool | None = None
    """Ollama's default is true, but pxd drops no message unasked."""


class OllamaGenerateRequest(OllamaRequest, kw_only=True):
    prompt: str | None = None
    suffix: str | None = None
    system: str | None = None
    raw: bool | None = None
    template: str | None = None
    context: Annotated[list[_TokenId], Meta(max_length=MAX_CONTEXT)] | None = None
    images: Images = None


def dialect() -> ApiDialect:
    routes: dict[str, RequestParser] = {
        "/api/chat": parse_chat_request,
        "/api/generate": parse_generate_request,
    }
    return ApiDialect(routes, "/api/", format_error_body)


def parse_chat_request(body: bytes) -> tuple[ApiRequest, ResponseFormatter]:
    """Parse a request to /api/chat. Raises `InvalidRequest`."""
    request = decode_body(body, OllamaChatRequest)
    chat = []
    num_images = 0
    for index, message in enumerate(request.messages or ()):
        text_only = _parse_message(message, index)
        param = f"messages[{index}].images"
        chat.append(_attach_images(text_only, message.images, param, num_images))
        num_images += len(message.images or ())
    if not chat:
        return _build_load_request(request, _format_chat_output)
    tools, _ = apply_tool_choice([tool.to_tool() for tool in request.tools or ()], None)
    parsed = request.to_api_request(tuple(chat), tools=tools, drops_oldest=request.truncate)
    return parsed, OllamaFormatter(_format_chat_output)


def _parse_message(message: OllamaMessage, index: int) -> Message:
    """Convert the message at `index` of a chat, without its images."""
    if not message.images:
        check_has_content(message.role, message.content, f"messages[{index}].content")
    calls = []
    for call_index, call in enumerate(message.tool_calls or ()):
        call_id = call.id or f"call_{index}_{call_index}"
        calls.append(
            ToolCall(call_id, call.function.name, serialize_arguments(call.function.arguments))
        )
    return Message(
        message.role,
        message.content or "",
        reasoning=message.thinking or "",
        calls=tuple(calls),
        tool_call_id=message.tool_call_id or "",
        name=message.tool_name or message.name or "",
    )


def parse_generate_request(body: bytes) -> tuple[ApiRequest, ResponseFormatter]:
    """Parse a request to /api/generate. Raises `InvalidRequest`."""
    request = decode_body(body, OllamaGenerateRequest)
    if request.template and not _BARE_TEMPLATE.fullmatch(request.template):
        reason = "pxd supports only `{{ .Prompt }}`; write the whole prompt yourself, and set `raw`"
        raise unsupported_parameter_error("template", reason)
    # The only template that is left adds nothing to the prompt, just like `raw`.
    raw = bool(request.raw or request.template)
    if request.images and (raw or request.suffix):
        reason = "they need the chat template, which `raw`, `template` and `suffix` leave out"
        raise unsupported_parameter_error("images", reason)
    if request.context and (raw or request.suffix):
        reason = "it continues a chat, so it cannot be combined with `raw`, `template` or `suffix`"
        raise unsupported_parameter_error("context", reason)
    if request.suffix:
        if raw or request.system:
            raise unsupported_parameter_error(
                "suffix", "it cannot be combined with `raw`, `template` or `system`"
            )
        parsed = request.to_api_request(request.prompt or "", suffix=request.suffix)
        return parsed, OllamaFormatter(_format_generate_output)
    if not request.prompt and not request.images:
        return _build_load_request(request, _format_generate_output)
    if raw and request.system:
        raise unsupported_parameter_error(
            "system", "a raw prompt has no template to put it into; write it there"
        )
    system = (Message("system", request.system),) if request.system else ()
    chat = (
        *system,
        _attach_images(Message("user", request.prompt or ""), request.images, "images"),
    )
    # A model without a chat template gets a lone prompt as it is.
    is_lone_prompt = not request.system and not request.images
    parsed = request.to_api_request(
        request.prompt if raw else chat,
        raw_for_base_model=is_lone_prompt,
        history=tuple(request.context or ()),
    )
    return parsed, OllamaFormatter(_format_generate_output, returns_context=not raw)


def _attach_images(message: Message, files: Images, param: str, first_number: int = 0) -> Message:
    """Attach images to a message where its tags say, and remove those tags from the text.

    As in Ollama, `[img]` stands for the next image, and `[img-N]` for image N of the whole chat.
    This message's images are numbered from `first_number`. Those without a tag precede the text.
    """
    if not files:
        return message
    unplaced = {
        first_number + index: image_attachment(file, f"{param}[{index}]")
        for index, file in enumerate(files)
    }
    text = message.content
    pieces = []
    placed = []
    copied_until = 0
    num_removed_chars = 0
    for tag in islice(_IMAGE_TAG.finditer(text), MAX_MESSAGES):
        if not unplaced:
            break
        number = int(tag[1]) if tag[1] else min(unplaced)
        if image := unplaced.pop(number, None):
            pieces.append(text[copied_until : tag.start()])
            placed.append(msgspec.structs.replace(image, offset=tag.start() - num_removed_chars))
            copied_until = tag.end()
            num_removed_chars += len(tag[0])
    content = "".join((*pieces, text[copied_until:]))
    images = (*unplaced.values(), *placed)
    return msgspec.structs.replace(message, content=content, images=images)


def _build_load_request(
    request: OllamaRequest, format_output: _FormatOutput
) -> tuple[ApiRequest, ResponseFormatter]:
    """Build the request for an empty prompt, which only loads or unloads the model."""
    parsed = ApiRequest(
        model=request.model,
        prompts=(),
        generation=Generation(),
        keep_alive=request.keep_alive_s(),
        supports_unload=True,
    )
    reason = "unload" if parsed.is_unload else "load"
    return parsed, OllamaLoadFormatter(
        {"model": request.model, **format_output("", "", ())}, reason
    )


class OllamaLoadFormatter(ResponseFormatter):
    def __init__(self, fields: dict[str, Any], reason: str) -> None:
        self._fields = fields
        self._reason = reason

    def format_response(self, _: Sequence[Choice]) -> Any:
        return self._fields | {"created_at": _now(), "done": True, "done_reason": self._reason}


def _now() -> str:
    return datetime.now(UTC).isoformat().replace("+00:00", "Z")


def _format_chat_output(text: str, reasoning: str, calls: Sequence[CallDelta]) -> dict[str, Any]:
    message: dict[str, Any] = {"role": "assistant", "content": text}
    if reasoning:
        message["thinking"] = reasoning
    if calls:
        message["tool_calls"] = [
            {
                "id": call.id,
                "function": {
                    "index": call.index,  # Clients merge calls that have the same one, or none.
                    "name": call.name,
                    "arguments": msgspec.Raw(call.arguments.encode()),
                },
            }
            for call in calls
        ]
    return {"message": message}


def _format_generate_output(text: str, reasoning: str, _: Sequence[CallDelta]) -> dict[str, Any]:
    fields = {"response": text}
    if reasoning:
        fields["thinking"] = reasoning
    return fields


class OllamaFormatter(ResponseFormatter):
    """Formats lines of JSON. `format_output` gives the fields in which chat and generate differ."""

    media_type = "application/x-ndjson"
    keeps_token_ids = True

    def __init__(self, format_output: _FormatOutput, *, returns_context: bool = False) -> None:
        self.returns_token_ids = returns_context
        self._format_output = format_output
        self._started_ns = time.monotonic_ns()

    def _build_line(self, choice: Choice, output: Delta | Choice) -> dict[str, Any]:
        line = {"model": choice.model, "created_at": _now(), "done": False}
        if output.logprobs:
            line["logprobs"] = format_logprobs(output.logprobs)["content"]
        return {**line, **self._format_output(output.text, output.reasoning, output.calls)}

    def _build_statistics(self, choice: Choice) -> dict[str, Any]:
        """Return the token counts and durations of the last line. Durations are in nanoseconds."""
        now = time.monotonic_ns()
        first_token_ns = choice.first_token_ns or now
        load_ns = int(choice.load_s * 1e9)
        return {
            "done": True,
            "done_reason": "length" if choice.finish_reason == "length" else "stop",
            "total_duration": now - self._started_ns,
            "load_duration": load_ns,
            "prompt_eval_count": choice.prompt_tokens,
            "prompt_eval_cached_count": choice.cached_tokens,
            "prompt_eval_duration": max(0, first_token_ns - self._started_ns - load_ns),
            "eval_count": choice.output_tokens,
            "eval_duration": now - first_token_ns,
            **({"context": _build_context(choice)} if self.returns_token_ids else {}),
        }

    def format_response(self, choices: Sequence[Choice]) -> Any:
        [choice] = choices
        return self._build_line(choice, choice) | self._build_statistics(choice)

    def format_delta(self, choice: Choice, delta: Delta, /) -> bytes:
        lines = (self._build_line(choice, part) for part in delta.split_by_kind())
        return b"".join(map(encode_json_line, lines))

    def format_keep_alive(self, choice: Choice) -> bytes:
        return encode_json_line(self._build_line(choice, Delta("", 0)))

    def format_stream_end(self, choices: Sequence[Choice]) -> bytes:
        [choice] = choices
        # Clients take only the statistics from this line.
        line = self._build_line(choice, Delta("", 0)) | self._build_statistics(choice)
        return encode_json_line(line)

    def format_stream_error(self, _: Sequence[Choice], error: ApiError, /) -> bytes:
        return encode_json_line(format_error_body(error))


def _build_context(choice: Choice) -> list[int]:
    """Return the conversation's tokens, without those of images, which are useless alone."""
    tokens = [*choice.prompt_ids, *choice.token_ids]
    for span in reversed(choice.image_spans):
        del tokens[span.start : span.start + span.num_tokens]
    return tokens


def format_error_body(error: ApiError) -> dict[str, Any]:
    if overflow := error.overflow:
        # Agents recognize a full context by Ollama's exact wording. The 1 is for an output token.
        text = f"exceeded max context length by {overflow.tokens - overflow.context + 1} tokens"
        return {"error": f"prompt too long; {text}.{error.remedies}"}
    return {"error": error.message}
