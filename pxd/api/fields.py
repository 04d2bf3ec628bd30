"""Parses request bodies and the fields that the APIs share: sampling, tools and text.

A field that would change the answer is honoured or refused by name, never dropped. Fields that
change nothing here, and fields that nobody knows, are ignored. Null means the same as absence.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, Any, Literal, TypeVar

import msgspec
from msgspec import Meta

from pxd.serving.requests.generation import Constraint, Generation, InvalidRequest, Tool
from pxd.wire import MAX_BIASES, Name, Priority, Timeout, TokenId

_MAX_ERROR = 1000
_SEED_BITS = 63
_ERROR_PATH = re.compile(r" - at `\$\.?(?P<path>[^`]*)`$")
# No leading zeros: one token has one name, so no two keys mean the same.
_TOKEN_ID = re.compile(r"0|[1-9][0-9]{0,8}")
_MISSING = re.compile(r"missing required field `(?P<field>[^`]*)`")

MAX_MESSAGES = 1 << 13
"""Of a conversation, and parts of a message. Dialects translate them in the event loop."""
MAX_TOOLS, MAX_TOOL_NAME = 1024, 256
MAX_STOPS, MAX_STOP_LENGTH = 64, 1024
"""Each token of an answer is compared with all of them."""
MAX_TEMPLATE_OPTIONS = 32
MAX_LABEL = 4096
MAX_TOOLS_BYTES = 2 << 20
MAX_CONSTRAINT = 1 << 19
"""Characters of a schema, a regular expression, a grammar, or all choices."""

StopString = Annotated[str, Meta(max_length=MAX_STOP_LENGTH)]
Label = Annotated[str, Meta(max_length=MAX_LABEL)]
"""The name of a user or a session, which is hashed for every answer."""
TokenCount = Annotated[int, Meta(ge=-1)]
"""Without an upper bound: clients write their largest integer for "no limit"."""
Count = Annotated[int, Meta(ge=0, lt=1 << 31)]
Penalty = Annotated[float, Meta(ge=-2, le=2)]
Repetition = Annotated[float, Meta(ge=0.01, le=100)]
Bias = Annotated[float, Meta(ge=-100, le=100)]
Probability = Annotated[float, Meta(ge=0, le=1)]

BodyT = TypeVar("BodyT")

REPEAT_LAST_N = 64
"""The default penalty window of llama.cpp and Ollama."""

UNLESS_OFF = frozenset(
    (
        *("audio", "background", "conversation", "echo", "functions", "prompt", "suffix"),
        *("mcp_servers", "response_format", "tools"),
        # vLLM's
        *("add_special_tokens", "allowed_token_ids", "bad_words", "chat_template", "documents"),
        *("include_stop_str_in_output", "logits_processors"),
        *("logprob_token_ids", "prompt_embeds", "repetition_detection", "return_prompt_text"),
        *("return_token_ids", "return_tokens_as_token_ids", "structural_tag", "use_beam_search"),
        *("vllm_xargs", "watermarking"),
        # SGLang's and Parallax's
        *("custom_logit_processor", "custom_params", "input_ids", "lora_path", "no_stop_trim"),
        *("return_hidden_states", "sampling_params", "session_params", "stop_regex", "task"),
        "watermark",
        # llama.cpp's and Ollama's
        *("context", "dry_multiplier", "dynatemp_range", "images", "lora", "min_keep", "mirostat"),
        *("n_indent", "n_probs", "response_fields", "return_tokens", "samplers"),
        *("t_max_predict_ms", "template", "xtc_probability"),
    )
)
"""Fields that would change the answer, unless they are false, 0 or empty."""

UNLESS_DEFAULT: dict[str, tuple[Any, ...]] = {
    "best_of": (1,),
    "function_call": ("auto", "none"),
    "include_reasoning": (True,),
    "length_penalty": (1,),
    "modalities": (["text"],),
    "penalize_newline": (True,),
    "prompt_logprobs": (),
    "reasoning_format": ("auto", "deepseek"),
    "separate_reasoning": (True,),
    "skip_special_tokens": (True,),
    "spaces_between_special_tokens": (True,),
    "tfs_z": (1,),
    "thinking_token_budget": (),
    "top_n_sigma": (0, -1),
    "truncate_prompt_tokens": (-1,),
    "typical_p": (1,),
    "web_search_options": (),
}
"""Fields that would change the answer, unless they have one of these values."""


def decode_body(body: bytes, kind: type[BodyT], within: str = "") -> BodyT:
    """Raises `InvalidRequest`, with `param` naming the field where there is one.

    `within` comes before the names of fields in errors.
    """
    try:
        _refuse_unsupported(msgspec.json.decode(body, type=dict[str, msgspec.Raw]), kind, within)
        return msgspec.json.decode(body, type=kind)
    except msgspec.ValidationError as error:
        raise _invalid(error, within) from error
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvalidRequest(f"The request body is not valid JSON: {error}") from error
    except RecursionError as error:
        raise InvalidRequest("The request body is nested too deeply") from error


def _refuse_unsupported(fields: Mapping[str, msgspec.Raw], kind: type[Any], within: str) -> None:
    """Raises `InvalidRequest` for a field that would change the answer and that `kind` lacks."""
    for name in fields.keys() & (UNLESS_OFF | UNLESS_DEFAULT.keys()) - set(kind.__struct_fields__):
        value = msgspec.json.decode(fields[name])
        off = not value if name in UNLESS_OFF else value in UNLESS_DEFAULT[name]
        if value is not None and not off:
            raise refused(within + name, "pxd does not support this")


def refused(param: str, why: str) -> InvalidRequest:
    return InvalidRequest(f"{param}: {why}", param=param, code="unsupported_parameter")


def text_only(kind: str, param: str) -> InvalidRequest:
    """What to say to a part of a message that is not text."""
    return InvalidRequest(
        f"{param}: pxd reads text only, no parts of type {kind[:64]!r}: it cannot see pictures, "
        "hear sounds or open files yet",
        param=param,
        code="unsupported_content",
    )


def _invalid(error: msgspec.ValidationError, within: str) -> InvalidRequest:
    """msgspec's message, with the place it names as the error's `param`."""
    text = str(error)
    found = _ERROR_PATH.search(text)
    # An entry of a map has no name of its own there.
    path = found["path"].removesuffix("[...]") if found else ""
    text = _ERROR_PATH.sub("", text)[:_MAX_ERROR]
    if missing := _MISSING.search(text):
        path = f"{path}.{missing['field']}" if path else missing["field"]
    path = within + path if path else within.rstrip(".")
    return InvalidRequest(f"{path}: {text}" if path else text, param=path or None)


class StructuredOutputs(msgspec.Struct, kw_only=True):
    """vLLM's way to say what an answer must look like."""

    json: str | dict[str, Any] | None = None
    regex: str | None = None
    choice: list[str] | None = None
    grammar: str | None = None
    json_object: bool | None = None
    structural_tag: Any = None
    whitespace_pattern: Any = None
    disable_additional_properties: Any = None


class SamplingFields(msgspec.Struct, kw_only=True):
    """What OpenAI, vLLM, SGLang and llama.cpp send alike. As in vLLM, -1 means no limit."""

    temperature: Annotated[float, Meta(ge=0, le=2)] | None = None
    default_temperature: Annotated[float, Meta(ge=0, le=2)] | None = None
    top_p: Probability | None = None
    top_k: Annotated[int, Meta(ge=-1, lt=1 << 31)] | None = None
    min_p: Probability | None = None
    repetition_penalty: Repetition | None = None
    repeat_penalty: Repetition | None = None
    repeat_last_n: TokenCount | None = None
    presence_penalty: Penalty | None = None
    frequency_penalty: Penalty | None = None
    logit_bias: Annotated[dict[str, Bias], Meta(max_length=MAX_BIASES)] | None = None
    max_tokens: TokenCount | None = None
    n_predict: TokenCount | None = None
    min_tokens: Count | None = None
    stop: StopString | Annotated[list[StopString], Meta(max_length=MAX_STOPS)] | None = None
    stop_token_ids: Annotated[list[TokenId], Meta(max_length=MAX_STOPS)] | None = None
    ignore_eos: bool | None = None
    seed: Annotated[int, Meta(ge=-(1 << 63), le=(1 << 63) - 1)] | None = None
    priority: Priority | None = None
    timeout: Timeout | None = None
    cache_salt: Name | None = None
    chat_template_kwargs: (
        Annotated[dict[Name, Any], Meta(max_length=MAX_TEMPLATE_OPTIONS)] | None
    ) = None

    structured_outputs: StructuredOutputs | None = None
    guided_json: str | dict[str, Any] | None = None
    guided_regex: str | None = None
    guided_choice: list[str] | None = None
    guided_grammar: str | None = None
    json_schema: str | dict[str, Any] | None = None
    regex: str | None = None
    ebnf: str | None = None
    grammar: str | None = None

    def generation(
        self,
        *,
        max_tokens: int | None = None,
        constraint: Constraint | None = None,
        options: Mapping[str, Any] | None = None,
        **more: Any,
    ) -> Generation:
        """These fields as the services call them, and `more` of theirs. Raises `InvalidRequest`.

        A dialect's own `max_tokens` comes first, and its `options` of the chat template last.
        """
        limits = (max_tokens, self.max_tokens, self.n_predict)
        limit = next((limit for limit in limits if limit is not None), -1)
        if limit == 0:
            names = ("max_completion_tokens", "max_output_tokens", "n_predict")
            name = next((name for name in names if getattr(self, name, None) == 0), "max_tokens")
            raise InvalidRequest(f"{name}: it must be at least 1", param=name)
        min_tokens = self.min_tokens or 0
        if 0 < limit < min_tokens:
            raise InvalidRequest(
                f"min_tokens: {min_tokens} is more than max_tokens, which is {limit}",
                param="min_tokens",
            )
        seed = self.seed
        return Generation(
            max_tokens=None if limit == -1 else limit,
            temperature=self.temperature,
            default_temperature=1.0
            if self.default_temperature is None
            else self.default_temperature,
            top_p=self.top_p,
            top_k=None if self.top_k is None else max(self.top_k, 0),
            min_p=self.min_p,
            repetition_penalty=self.repetition_penalty or self.repeat_penalty,
            penalty_window=self.repeat_last_n,
            default_penalty_window=REPEAT_LAST_N if self.repeat_penalty else None,
            presence_penalty=self.presence_penalty or 0.0,
            frequency_penalty=self.frequency_penalty or 0.0,
            logit_bias=_logit_bias(self.logit_bias or {}),
            min_tokens=min_tokens,
            stop=stop_strings(self.stop),
            stop_token_ids=tuple(self.stop_token_ids or ()),
            ignore_eos=bool(self.ignore_eos),
            # OpenAI's seeds are signed, pxd's are not; which number it is matters to nobody.
            seed=None if seed is None else seed % (1 << _SEED_BITS),
            priority=self.priority or 0,
            timeout=self.timeout,
            cache_salt=self.cache_salt or "",
            template_options={**(options or {}), **(self.chat_template_kwargs or {})},
            constraint=self._constraint(constraint),
            **more,
        )

    def _constraint(self, own: Constraint | None) -> Constraint | None:
        """The one thing that says what the answer looks like, `own` being the dialect's."""
        wanted = self.structured_outputs or StructuredOutputs()
        for name in ("structural_tag", "whitespace_pattern", "disable_additional_properties"):
            if getattr(wanted, name):
                raise refused(f"structured_outputs.{name}", "pxd does not support it")
        schemas = (self.guided_json, self.json_schema, wanted.json)
        grammars = (self.guided_grammar, self.ebnf, self.grammar, wanted.grammar)
        found = [
            *([own] if own else ()),
            *(json_schema(schema) for schema in schemas if schema is not None),
            *([ANY_OBJECT] if wanted.json_object else ()),
            *(_bounded("regex", t) for t in (self.guided_regex, self.regex, wanted.regex) if t),
            *(_one_of(texts) for texts in (self.guided_choice, wanted.choice) if texts),
            *(_bounded("gbnf", text) for text in grammars if text),
        ]
        if len(found) > 1:
            raise InvalidRequest("Say in one way what the answer must look like, not in several")
        return found[0] if found else None


def stop_strings(stop: str | list[str] | None) -> tuple[str, ...]:
    return tuple(text for text in ([stop] if isinstance(stop, str) else stop or ()) if text)


def _bounded(kind: Literal["json_schema", "regex", "gbnf"], text: str) -> Constraint:
    if len(text) > MAX_CONSTRAINT:
        raise InvalidRequest(
            f"response_format: it has {len(text)} characters, and {MAX_CONSTRAINT} are allowed",
            param="response_format",
        )
    return Constraint(kind, text)


_ENVELOPE = {"description", "name", "schema", "strict"}
"""The keys of OpenAI's `json_schema`."""


def json_schema(schema: str | dict[str, Any]) -> Constraint:
    """Clients mix up a schema and OpenAI's envelope around one, so this takes both."""
    if isinstance(schema, dict) and isinstance(schema.get("schema"), dict):
        schema = schema["schema"]
    elif isinstance(schema, dict) and schema.get("schema") is not None:
        raise InvalidRequest("json_schema.schema: it must be an object", param="json_schema.schema")
    text = schema if isinstance(schema, str) else msgspec.json.encode(schema).decode()
    return _bounded("json_schema", text)


ANY_OBJECT = json_schema({"type": "object"})


class ResponseFormat(msgspec.Struct):
    """Chat Completions has the schema in `json_schema`; Responses and llama.cpp in `schema`."""

    type: Literal["text", "json_object", "json_schema"]
    json_schema: dict[str, Any] | None = None
    schema: dict[str, Any] | None = None
    name: str = "answer"

    def constraint(self, param: str) -> Constraint | None:
        """Raises `InvalidRequest`, which names `param`."""
        if self.type == "text":
            return None
        given = self.json_schema or {}
        if given.get("schema") is not None or given.keys() - _ENVELOPE:
            return json_schema(given)
        if self.schema is not None:
            return json_schema(self.schema)
        if self.type == "json_schema" and self.json_schema is None:
            raise InvalidRequest(f"{param}: the type is json_schema, but no schema is given", param)
        return ANY_OBJECT


def _one_of(texts: list[str]) -> Constraint:
    # Before escaping, which is slow.
    _bounded("regex", "|".join(texts))
    return Constraint("regex", "|".join(re.escape(text) for text in texts))


def _logit_bias(biases: dict[str, float]) -> tuple[tuple[int, float], ...]:
    for key in biases:
        if not _TOKEN_ID.fullmatch(key):
            raise InvalidRequest(
                f"logit_bias: keys are token ids in decimal digits, and {key[:64]!r} is none",
                param="logit_bias",
            )
    return tuple((int(key), bias) for key, bias in biases.items())


_EFFORTS = {"minimal": "low", "xhigh": "high", "max": "high"}
"""Levels that few chat templates know."""


def thinking_options(effort: str | bool | None) -> dict[str, Any]:
    """Variables of chat templates for whether and how much to think; most know one of them."""
    if effort is None:
        return {}
    thinks = effort not in (False, "none")
    switches = {"enable_thinking": thinks, "thinking": thinks}
    if not thinks or not isinstance(effort, str):
        return switches
    return switches | {"reasoning_effort": _EFFORTS.get(effort, effort)}


def offered(
    tools: Iterable[Tool],
    choice: Literal["auto", "none", "required"] | None,
    only: Iterable[str] | None = None,
) -> tuple[tuple[Tool, ...], bool]:
    """The tools that the model may call, `only` these if given, and whether it has to call one.

    Raises `InvalidRequest`.
    """
    if choice == "none":
        return (), False
    known: dict[str, Tool] = {}
    for tool in tools:
        if known.setdefault(tool.name, tool) != tool:
            raise InvalidRequest(f"tools: two are named {tool.name[:64]!r}; rename one", "tools")
    names = dict.fromkeys(known if only is None else only)
    for name in names:
        if name not in known:
            raise InvalidRequest(f"tool_choice: no tool is named {name[:256]!r}", "tool_choice")
    if choice == "required" and not names:
        raise InvalidRequest("tool_choice: there is no tool to call", param="tool_choice")
    chosen = tuple(known[name] for name in names)
    if len(msgspec.json.encode(chosen)) > MAX_TOOLS_BYTES:
        raise InvalidRequest(
            f"tools: they take more than {MAX_TOOLS_BYTES >> 20} MiB; offer fewer", param="tools"
        )
    return chosen, choice == "required"


class ContentPart(msgspec.Struct):
    type: str = "text"
    text: str | None = None
    refusal: str | None = None


Content = str | Annotated[list[ContentPart], Meta(max_length=MAX_MESSAGES)] | None


class Function(msgspec.Struct):
    name: Annotated[str, Meta(min_length=1, max_length=MAX_TOOL_NAME)]
    description: str | None = None
    parameters: dict[str, Any] | None = None
    strict: bool | None = None


class FunctionTool(msgspec.Struct):
    function: Function
    type: Literal["function"] = "function"

    def tool(self) -> Tool:
        function = self.function
        return Tool(
            function.name,
            function.description or "",
            function.parameters or {},
            bool(function.strict),
        )


Arguments = str | dict[str, Any] | None
"""Those of a call in the history."""


def arguments_text(arguments: Arguments) -> str:
    return (
        arguments if isinstance(arguments, str) else msgspec.json.encode(arguments or {}).decode()
    )


def joined(parts: Iterable[str]) -> str:
    """The text of a message in parts. As in llama.cpp and vLLM, each begins a line."""
    return "\n".join(filter(None, parts))


def content_text(content: str | Sequence[ContentPart] | None, param: str) -> str:
    """What a string or a list of parts says. Raises `InvalidRequest` for parts that are no text."""
    if content is None or isinstance(content, str):
        return content or ""
    said = []
    for number, part in enumerate(content):
        if part.type not in _TEXTS:
            raise text_only(part.type, f"{param}[{number}]")
        text = part.refusal if part.type == "refusal" else part.text
        if text is None:
            where = f"{param}[{number}].text"
            raise InvalidRequest(f"{where}: this part has no text", param=where)
        said.append(text)
    return joined(said)


_TEXTS = ("text", "refusal", "input_text", "output_text", "reasoning_text", "summary_text")
