"""Serves the parts of Ollama's API that its clients use, such as chat and generate."""

import re
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from itertools import islice
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from pxd.api.attachments import image_attachment
from pxd.api.dialects.base import ApiDialect, ApiRequest, Choice, Read, ResponseFormatter
from pxd.api.dialects.chat_completions import logprobs_object
from pxd.api.errors import ApiError
from pxd.api.fields import EncodedFile, decode_body
from pxd.api.keep_alive import KeepAliveFields
from pxd.api.message_content import MAX_MESSAGES
from pxd.api.response_format import ANY_OBJECT, json_schema
from pxd.api.sampling_params import (
    REPEAT_LAST_N,
    Count,
    StopString,
    TokenCount,
    stop_strings,
)
from pxd.api.tool_choice import MAX_TOOLS, Arguments, FunctionTool, arguments_text, offered
from pxd.api.unsupported_fields import refused
from pxd.cluster.model_settings import MAX_STOPS, Penalty, Probability, Repetition
from pxd.serving.requests.generation import Delta, Generation, Message, Sampling, ToolCall
from pxd.serving.requests.reasoning_effort import thinking_options
from pxd.wire import MAX_CONTEXT, MAX_LOGPROBS, Name

VERSION = "0.13.5"
"""The release of Ollama whose API this is; clients ask for it."""

_IMAGE_TAG = re.compile(r"\[img(?:-([0-9]{1,9}))?\]")
_BARE_TEMPLATE = re.compile(r"\{\{ *\.Prompt *\}\}")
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


class OllamaRequest(KeepAliveFields, kw_only=True):
    model: Name
    stream: bool | None = None
    format: Literal["", "json"] | dict[str, Any] | None = None
    options: dict[str, Any] | None = None
    think: bool | str | None = None
    logprobs: bool | None = None
    top_logprobs: Annotated[int, Meta(ge=0, le=MAX_LOGPROBS)] | None = None

    def parsed(self, prompt: Any, **more: Any) -> ApiRequest:
        options = decode_body(msgspec.json.encode(self.options or {}), OllamaOptions, "options.")
        form = self.format
        limit = options.num_predict
        penalises = options.repeat_penalty or options.presence_penalty or options.frequency_penalty
        generation = Generation(
            # -1 means no limit, and -2 until the context is full.
            max_tokens=MAX_CONTEXT if limit is not None and limit < 0 else limit or None,
            sampling=Sampling(
                temperature=options.temperature,
                top_p=options.top_p,
                top_k=options.top_k,
                min_p=options.min_p,
                repetition_penalty=options.repeat_penalty,
                repeat_last_n=options.repeat_last_n,
                default_repeat_last_n=REPEAT_LAST_N if penalises else None,
                presence_penalty=options.presence_penalty,
                frequency_penalty=options.frequency_penalty,
            ),
            seed=None if options.seed is None or options.seed < 0 else options.seed % (1 << 63),
            stop=stop_strings(options.stop),
            logprobs=self.top_logprobs or 0 if self.logprobs else None,
            constraint=(ANY_OBJECT if form == "json" else json_schema(form)) if form else None,
            template_options=thinking_options(self.think),
            **more,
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
    images: Images = None


def dialect() -> ApiDialect:
    routes: dict[str, Read] = {"/api/chat": read_chat, "/api/generate": read_generate}
    return ApiDialect(routes, "/api/", error_body)


def read_chat(body: bytes) -> tuple[ApiRequest, Any]:
    """Raises `InvalidRequest`."""
    request = decode_body(body, OllamaChatRequest)
    chat, images = [], 0
    for number, message in enumerate(request.messages or ()):
        calls = tuple(
            ToolCall(
                call.id or f"call_{number}_{at}",
                call.function.name,
                arguments_text(call.function.arguments),
            )
            for at, call in enumerate(message.tool_calls or ())
        )
        text, reasoning = message.content or "", message.thinking or ""
        tool_call_id, name = message.tool_call_id or "", message.tool_name or message.name or ""
        said = Message(message.role, text, reasoning, calls, tool_call_id, name)
        chat.append(_with_images(said, message.images, f"messages[{number}].images", images))
        images += len(message.images or ())
    if not chat:
        return _load(request, _chat_part)
    tools, _ = offered([tool.tool() for tool in request.tools or ()], None)
    parsed = request.parsed(tuple(chat), tools=tools, drops_oldest=bool(request.truncate))
    return parsed, OllamaFormatter(_chat_part)


def read_generate(body: bytes) -> tuple[ApiRequest, Any]:
    """Raises `InvalidRequest`."""
    request = decode_body(body, OllamaGenerateRequest)
    if request.template and not _BARE_TEMPLATE.fullmatch(request.template):
        why = "pxd supports only `{{ .Prompt }}`; write the whole prompt yourself, and set `raw`"
        raise refused("template", why)
    raw = request.raw or request.template
    if request.images and (raw or request.suffix):
        why = "they need the chat template, which `raw`, `template` and `suffix` leave out"
        raise refused("images", why)
    if request.suffix:
        if raw or request.system:
            raise refused("suffix", "it cannot be combined with `raw`, `template` or `system`")
        parsed = request.parsed(request.prompt or "", suffix=request.suffix)
        return parsed, OllamaFormatter(_text_part)
    if not request.prompt and not request.images:
        return _load(request, _text_part)
    if raw and request.system:
        raise refused("system", "a raw prompt has no template to put it into; write it there")
    system = (Message("system", request.system),) if request.system else ()
    chat = (*system, _with_images(Message("user", request.prompt or ""), request.images, "images"))
    is_text = not request.system and not request.images
    parsed = request.parsed(request.prompt if raw else chat, raw_for_base_model=is_text)
    return parsed, OllamaFormatter(_text_part)


def _with_images(message: Message, files: Images, param: str, first: int = 0) -> Message:
    """As in Ollama, `[img]` stands for the next image, and `[img-N]` for image N of the whole chat,
    where this message's have numbers from `first`. Those without a tag come before the text."""
    if not files:
        return message
    left = {first + at: image_attachment(file, f"{param}[{at}]") for at, file in enumerate(files)}
    text, pieces, placed = message.content, [], []
    begin = removed = 0
    for tag in islice(_IMAGE_TAG.finditer(text), MAX_MESSAGES):
        if image := left.pop(int(tag[1]) if tag[1] else next(iter(left), -1), None):
            pieces.append(text[begin : tag.start()])
            placed.append(msgspec.structs.replace(image, at=tag.start() - removed))
            begin, removed = tag.end(), removed + len(tag[0])
    content, images = "".join((*pieces, text[begin:])), (*left.values(), *placed)
    return msgspec.structs.replace(message, content=content, images=images)


def _load(request: OllamaRequest, part: Any) -> tuple[ApiRequest, ResponseFormatter]:
    """Without a prompt, clients want the model to be loaded, or to be unloaded."""
    seconds = request.keep_alive_s()
    parsed = ApiRequest(
        model=request.model, prompts=(), generation=Generation(), keep_alive=seconds
    )
    reason = "unload" if seconds == 0 else "load"
    return parsed, OllamaLoadFormatter({"model": request.model, **part("", "", ())}, reason)


class OllamaLoadFormatter(ResponseFormatter):
    def __init__(self, fields: dict[str, Any], reason: str) -> None:
        self._fields, self._reason = fields, reason

    def whole(self, _: Sequence[Choice]) -> Any:
        return self._fields | {"created_at": _now(), "done": True, "done_reason": self._reason}


def _now() -> str:
    return datetime.now(UTC).isoformat().replace("+00:00", "Z")


def _chat_part(text: str, reasoning: str, calls: Sequence[ToolCall]) -> dict[str, Any]:
    message: dict[str, Any] = {"role": "assistant", "content": text}
    if reasoning:
        message["thinking"] = reasoning
    if calls:
        message["tool_calls"] = [
            {
                "id": call.id,
                "function": {"name": call.name, "arguments": msgspec.Raw(call.arguments.encode())},
            }
            for call in calls
        ]
    return {"message": message}


def _text_part(text: str, reasoning: str, _: Sequence[ToolCall]) -> dict[str, Any]:
    return {"response": text} | ({"thinking": reasoning} if reasoning else {})


class OllamaFormatter(ResponseFormatter):
    media_type = "application/x-ndjson"

    def __init__(self, part: Any) -> None:
        self._part = part
        self._began = time.monotonic_ns()
        self._last = Delta("", 0)

    def _line(self, choice: Choice, new: Delta | Choice, *calls: ToolCall) -> dict[str, Any]:
        line = {"model": choice.model, "created_at": _now(), "done": bool(choice.finish)}
        if new.logprobs:
            line["logprobs"] = logprobs_object(new.logprobs)["content"]
        return {**line, **self._part(new.text, new.reasoning, calls)}

    def _statistics(self, choice: Choice) -> dict[str, Any]:
        """Durations in nanoseconds."""
        now = time.monotonic_ns()
        first, load = choice.first_ns or now, int(choice.load_s * 1e9)
        return {
            "done_reason": "length" if choice.finish == "length" else "stop",
            "total_duration": now - self._began,
            "load_duration": load,
            "prompt_eval_count": choice.prompt_tokens,
            "prompt_eval_duration": max(0, first - self._began - load),
            "eval_count": choice.tokens,
            "eval_duration": now - first,
        }

    def whole(self, choices: Sequence[Choice]) -> Any:
        [choice] = choices
        return self._line(choice, choice, *choice.calls) | self._statistics(choice)

    def piece(self, choice: Choice, delta: Delta, /) -> bytes:
        if choice.finish:
            self._last = delta
        if choice.finish or not (delta.text or delta.reasoning):
            return b""
        return msgspec.json.encode(self._line(choice, delta)) + b"\n"

    def keep_alive(self, choice: Choice) -> bytes:
        return msgspec.json.encode(self._line(choice, Delta("", 0))) + b"\n"

    def end(self, choices: Sequence[Choice]) -> bytes:
        [choice] = choices
        # Arguments come whole in this dialect, so calls are in the last line.
        line = self._line(choice, self._last, *choice.calls) | self._statistics(choice)
        return msgspec.json.encode(line) + b"\n"

    def failure(self, error: ApiError) -> bytes:
        return msgspec.json.encode(error_body(error)) + b"\n"


def error_body(error: ApiError) -> dict[str, Any]:
    if over := error.overflow:
        text = f"exceeded max context length by {over.tokens - over.context + 1} tokens"
        return {"error": f"prompt too long; {text}.{over.advice}"}
    return {"error": error.message}
