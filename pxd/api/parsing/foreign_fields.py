"""Refuses fields that would change the output, but that belong to another of pxd's APIs.

Clients mix the APIs up, and some send a value under two names. That is fine if the route's own
field has the same value.
"""

from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any

import msgspec

from pxd.api.parsing.unsupported_fields import (
    HARMLESS_VALUES,
    UNSUPPORTED_IF_SET,
    unsupported_parameter_error,
)

Fields = Mapping[str, msgspec.Raw]

_LIMITS = ("max_tokens", "max_completion_tokens", "max_output_tokens", "n_predict", "num_predict")
_SYSTEM_PROMPTS = ("system", "instructions")
_SYNONYMS = (
    (*_LIMITS, "max_new_tokens"),
    ("min_tokens", "min_new_tokens"),
    _SYSTEM_PROMPTS,
    ("stop", "stop_sequences"),
    ("messages", "input"),
    ("repetition_penalty", "repeat_penalty"),
    ("reasoning_effort", "effort"),
)
_OFF_IF_EMPTY = (
    *_SYSTEM_PROMPTS,
    *("stop", "stop_sequences", "stop_token_ids", "messages", "input", "effort", "raw", "truncate"),
    *("min_p", "presence_penalty", "frequency_penalty", "logit_bias", "min_tokens", "ignore_eos"),
    *("logprobs", "top_logprobs", "return_token_ids", "continue_final_message"),
    *("previous_response_id", "previous_message_id"),
    *("output_format", "structured_outputs", "grammar", "regex", "ebnf"),
    *("guided_regex", "guided_choice", "guided_grammar"),
)
FOREIGN_FIELDS: dict[str, tuple[Any, ...]] = {
    **dict.fromkeys(_OFF_IF_EMPTY, (0, "", [], {})),
    **dict.fromkeys((*_LIMITS, "seed"), (-1,)),
    **dict.fromkeys(("n", "repetition_penalty", "repeat_penalty"), (1,)),
    **dict.fromkeys(("add_generation_prompt", "parallel_tool_calls"), (True,)),
    **dict.fromkeys(("guided_json", "json_schema", "prompt_logprobs", "repeat_last_n"), ()),
    "format": ("", {"type": "text"}),
    "tool_choice": ("auto", "none"),
    "truncation": ("disabled",),
}
"""Each field with the values that change nothing."""

_OVERRIDING = (
    *("repetition_penalty", "repeat_penalty", "min_p", "presence_penalty", "frequency_penalty"),
    "tool_choice",
)
"""Where the route has such a field, even its neutral value replaces a default, such as the
model's own penalty."""

CONTAINERS = ("extra_body", "options", "output_config", "text", "thread")
"""Objects that hold further fields. SDKs merge `extra_body` into the body, but other clients send
it as it is."""
_LABELS = {
    *("metadata", "prompt_cache_key", "safety_identifier", "session_id", "user"),
    *("stream_options", "priority", "timeout", "keep_alive"),
}
"""Fields that a container may hold unread, because they change no output."""


def refuse_foreign(fields: Fields, request_type: type[Any]) -> None:
    """Raise `InvalidRequest` if `request_type` would drop one of `fields` that matters."""
    own_names = set(request_type.__struct_fields__)
    for name in sorted(fields.keys() & (FOREIGN_FIELDS.keys() - own_names)):
        _check_field(name, fields[name], name, fields, own_names)
    known = {*FOREIGN_FIELDS, *HARMLESS_VALUES, *UNSUPPORTED_IF_SET, *own_names} - _LABELS
    names = sorted(set(CONTAINERS) - own_names)
    containers = {name: _open(fields[name]) for name in names if name in fields}
    extra = containers.get("extra_body", {})
    containers |= {f"extra_body.{name}": _open(extra[name]) for name in names if name in extra}
    for path, nested in containers.items():
        for name in sorted(nested.keys() & known):
            _check_field(name, nested[name], f"{path}.{name}", fields, own_names)


def _open(container: msgspec.Raw) -> Fields:
    """Return the fields of an object. Anything else is an unknown field, and has none."""
    with suppress(msgspec.ValidationError):
        return msgspec.json.decode(container, type=dict[str, msgspec.Raw])
    return {}


def _check_field(
    name: str, raw: msgspec.Raw, param: str, fields: Fields, own_names: Collection[str]
) -> None:
    """Check a field that the route does not read. `param` is its path."""
    value = msgspec.json.decode(raw)
    synonyms = next((group for group in _SYNONYMS if name in group), (name,))
    own_synonyms = [synonym for synonym in synonyms if synonym in own_names]
    is_off = value in (None, *FOREIGN_FIELDS.get(name, ()), *HARMLESS_VALUES.get(name, ()))
    if own_synonyms and name in _OVERRIDING:
        is_off = value is None or (value == "auto" and name not in fields)
    if is_off or (name in UNSUPPORTED_IF_SET and not value):
        return
    read_values = [msgspec.json.decode(fields[own]) for own in own_synonyms if own in fields]
    if name in _SYSTEM_PROMPTS:
        read_values += _find_system_messages(fields)
    if _as_list(value) in map(_as_list, read_values):
        return
    if own_synonyms:
        advice = f"; use `{own_synonyms[0]}`, at the top of the request"
    elif name == "prompt_logprobs":
        advice = "; send `echo` and `logprobs` to /v1/completions"
    else:
        advice = "; send a system message" if name in _SYSTEM_PROMPTS else ""
    raise unsupported_parameter_error(param, f"this API has no such field{advice}")


class _Message(msgspec.Struct):
    role: str = ""
    content: msgspec.Raw = msgspec.Raw(b"null")


def _find_system_messages(fields: Fields) -> list[Any]:
    """Return the contents of the request's system messages."""
    raw = fields.get("messages") or fields.get("input") or b"[]"
    try:
        messages = msgspec.json.decode(raw, type=list[_Message])
    except msgspec.ValidationError:
        return []
    system = (message for message in messages if message.role in ("system", "developer"))
    return [msgspec.json.decode(message.content) for message in system]


def _as_list(value: object) -> object:
    """A stop string means the same as a list of one."""
    return value if isinstance(value, list) else [value]
