"""Reads and writes Modelfiles, in which Ollama's users define variants.

Each instruction begins a line, and its value is the rest of that line. A value in quotes, or in
triple quotes, goes on until a line ends with the same. There are no escapes. Functions raise
`ValueError`, whose message names the instruction or parameter.
"""

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple, NoReturn

import msgspec

from pxd.api_types.operations import VariantDefinition
from pxd.bounds import MAX_CONTEXT
from pxd.cluster.aliases import PresetMessage, PresetMessages, Variant
from pxd.cluster.model_settings import FIELDS, LOAD_FIELDS, validate_settings

MAX_MODELFILE_BYTES = 1 << 20

_OLLAMA_NAMES = {
    "context": "num_ctx",
    "max_tokens": "num_predict",
    "repetition_penalty": "repeat_penalty",
}
"""The settings that Ollama calls differently."""
_PARAMETERS = {
    _OLLAMA_NAMES.get(field, field): field
    for field in FIELDS
    if field not in ("system", *LOAD_FIELDS)
}
"""The setting for each parameter of a Modelfile."""
_SWITCHED_OFF = {"mirostat": 0, "tfs_z": 1, "typical_p": 1}
"""Samplers that pxd lacks, each with the value at which it does nothing."""
_OWN_TEMPLATE = "pxd uses the model's own chat template, and learns the rest from that"
REFUSALS = {
    "TEMPLATE": "pxd uses the model's own chat template; put your instructions into SYSTEM",
    "ADAPTER": "merge it with `pxd pull MODEL --adapter ADAPTER`, and name that copy in FROM",
    "DRAFT": "pxd finds a draft file beside the model's own",
    "REQUIRES": "it names a version of Ollama",
    **dict.fromkeys(("RENDERER", "PARSER", "CAPABILITY"), _OWN_TEMPLATE),
}
_QUOTES = ('"""', '"')
_FIRST_WORD = re.compile(r"[ \t]*([^ \t]*)[ \t]*(.*)", re.DOTALL)


class Parameters(NamedTuple):
    settings: dict[str, Any]
    """Valid values for fields of `ModelSettings`."""
    seed: int | None
    context: Any
    """What `num_ctx` asks for, if anything."""


def _refuse_instruction(instruction: str) -> NoReturn:
    if reason := REFUSALS.get(instruction):
        raise ValueError(f"{instruction} is not supported: {reason}")
    raise ValueError(
        f"{instruction[:40]!r} is no instruction; use FROM, SYSTEM, MESSAGE, PARAMETER or LICENSE"
    )


def parse_modelfile(text: str) -> VariantDefinition:
    """Parse a Modelfile whose lines end with a line feed."""
    bases = []
    system = None
    parameters: dict[str, Any] = {}
    messages = []
    licenses = []
    for instruction, name, value in _read_instructions(text):
        match instruction:
            case "FROM":
                bases.append(value)
            case "SYSTEM":
                system = value
            case "LICENSE":
                licenses.append(value)
            case "MESSAGE" if name in ("system", "user", "assistant"):
                messages.append({"role": name, "content": value})
            case "MESSAGE":
                raise ValueError(f"MESSAGE {name[:40]}: the role is system, user or assistant")
            case "PARAMETER" if name == "stop":
                parameters.setdefault(name, []).append(value)
            case "PARAMETER":
                parameters[name] = _parse_number(value)
            case _:
                _refuse_instruction(instruction)
    if len(bases) != 1 or not bases[0]:
        raise ValueError("it needs exactly one line `FROM MODEL`")
    try:
        preset = msgspec.convert(messages, PresetMessages)
    except msgspec.ValidationError as error:
        raise ValueError(f"MESSAGE: {error}") from error
    return VariantDefinition(
        base=bases[0],
        system=system,
        parameters=parameters,
        messages=preset or None,
        license="\n".join(licenses),
    )


def _read_instructions(text: str) -> Iterator[tuple[str, str, str]]:
    """Yield each instruction in upper case, its role or parameter if it has one, and its value."""
    lines = enumerate(text.split("\n"), start=1)
    for number, line in lines:
        if not line.strip() or line.lstrip().startswith("#"):
            continue
        instruction, value = _split_first_word(line)
        instruction = instruction.upper()
        name = ""
        if instruction in ("MESSAGE", "PARAMETER"):
            name, value = _split_first_word(value)
        where = f"line {number}: {instruction[:40]}"
        quote = next((quote for quote in _QUOTES if value.startswith(quote)), "")
        parts = [value.removeprefix(quote)]
        while not parts[-1].rstrip().endswith(quote):
            if (following := next(lines, None)) is None:
                raise ValueError(f"{where} has no closing {quote} at the end of a line")
            parts.append(following[1])
        yield instruction, name, "\n".join(parts).rstrip().removesuffix(quote)


def _split_first_word(text: str) -> tuple[str, str]:
    match = _FIRST_WORD.fullmatch(text)
    assert match is not None, "it matches any text"
    return match[1], match[2]


def _parse_number(text: str) -> int | float | str:
    for kind in (int, float):
        with suppress(ValueError):
            return kind(text)
    return text


def translate_parameters(parameters: Mapping[str, Any]) -> Parameters:
    """Check the parameters of a Modelfile, and give them pxd's names."""
    given = {name: value for name, value in parameters.items() if value is not None}
    context = given.pop("num_ctx", None)
    try:
        seed = msgspec.convert({"seed": given.pop("seed", None)}, Variant).seed
    except msgspec.ValidationError as error:
        raise ValueError("PARAMETER seed: expected an integer, or -1 for a random one") from error
    if given.get("num_predict") in (0, -1, -2):  # Ollama's spellings of "no limit".
        given["num_predict"] = MAX_CONTEXT
    if isinstance(given.get("stop"), str):
        given["stop"] = [given["stop"]]
    values = {}
    for name, value in given.items():
        if name in _PARAMETERS:
            values[_PARAMETERS[name]] = value
        elif _SWITCHED_OFF.get(name) != value:
            known = ", ".join((*_PARAMETERS, "seed"))
            raise ValueError(f"PARAMETER {name[:40]} is not supported; a variant has {known}")
    checked = validate_settings(
        values, lambda field: f"PARAMETER {_OLLAMA_NAMES.get(field, field)}"
    )
    return Parameters(checked, seed, context)


def list_parameters(values: Mapping[str, Any]) -> list[tuple[str, Any]]:
    """Return the lines for settings and `seed` as (Ollama's name, value): one for each stop."""
    lines = []
    for field, value in values.items():
        if field == "max_tokens" and value == MAX_CONTEXT:
            value = -1
        items = value if field == "stop" else [value]
        lines += [(_OLLAMA_NAMES.get(field, field), item) for item in items]
    return lines


def format_modelfile(
    name: str,
    base: str,
    values: Mapping[str, Any],
    messages: tuple[PresetMessage, ...],
    license_text: str,
) -> str:
    """Write the Modelfile of `name`, which is `base` with these settings, and `seed`, in `values`.

    No quotes can hold some texts, and no line says "no stop strings". The Modelfile then inherits
    those from `name` itself.
    """
    values = {field: value for field, value in values.items() if field not in LOAD_FIELDS}
    system = values.pop("system", None)
    stops = values.pop("stop", None)
    groups = {
        "SYSTEM": [] if system is None else [("SYSTEM", system)],
        "PARAMETER": [(f"PARAMETER {key}", str(value)) for key, value in list_parameters(values)],
        "PARAMETER stop": [("PARAMETER stop", stop) for stop in stops or ()],
        "MESSAGE": [(f"MESSAGE {message.role}", message.content) for message in messages],
        "LICENSE": [("LICENSE", license_text)] if license_text else [],
    }
    if stops is not None and not stops:
        base = name
    lines = []
    for title, group in groups.items():
        written = [_format_line(prefix, value) for prefix, value in group]
        if all(written):
            lines += written
        else:
            base = name
            lines.append(f"# {title} cannot be written here, and is inherited.")
    return "".join(f"{line}\n" for line in (f"FROM {base}", *lines))


def _format_line(prefix: str, value: str) -> str:
    """Return the plainest line that is read back as `value`; empty if there is none."""
    if "\r" in value or prefix in ("MESSAGE developer", "MESSAGE tool"):
        return ""
    # Without quotes, a further line would be an instruction of its own.
    for quote in _QUOTES if "\n" in value or not value else ("", *_QUOTES):
        line = f"{prefix} {quote}{value}{quote}"
        with suppress(ValueError):
            if [read for _, _, read in _read_instructions(line)] == [value]:
                return line
    return ""
