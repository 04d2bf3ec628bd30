"""Reads and writes Modelfiles, in which Ollama's users define variants.

Each instruction begins a line, and its value is the rest of that line. A value in quotes, or in
triple quotes, goes on until a line ends with the same, or has only a comment after it. There are no
escapes. Functions raise `ValueError`, whose message has a line for each refused instruction.
"""

import re
import shlex
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import chain
from typing import Any, NamedTuple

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
_WITHOUT_EFFECT = {
    "DRAFT", "REQUIRES", "draft_num_predict", "f16_kv", "logits_all", "low_vram", "main_gpu",
    "mirostat_eta", "mirostat_tau", "num_batch", "num_gpu", "num_keep", "num_thread", "numa",
    "penalize_newline", "use_mlock", "use_mmap", "vocab_only",
}  # fmt: skip
"""The instructions and parameters that cannot change an answer here."""
_OWN_TEMPLATE = "pxd uses the model's own chat template, and learns the rest from that"
REFUSALS = {
    "TEMPLATE": "pxd uses the model's own chat template; put your instructions into SYSTEM",
    "ADAPTER": "merge it with `pxd pull MODEL --adapter ADAPTER`, and name that copy in FROM",
    **dict.fromkeys(("RENDERER", "PARSER", "CAPABILITY"), _OWN_TEMPLATE),
}
_QUOTES = ('"""', '"')
_OLLAMA_BLOB = re.compile(r".*/blobs/sha256-[0-9a-f]{64}")
_NAME_IN_HEADER = re.compile(r"^# FROM (\S{1,200})$", re.MULTILINE)
"""`ollama show --modelfile` writes the model's name only into a comment."""
_MAX_REFUSALS = 20
_FIRST_WORD = re.compile(r"\s*(\S*)\s*(.*)", re.DOTALL)
"""Text from a web page has no-break spaces."""


class Parameters(NamedTuple):
    settings: dict[str, Any]
    """Valid values for fields of `ModelSettings`."""
    seed: int | None
    context: int
    """What `num_ctx` asks for; 0 without it."""
    without_effect: list[str]


def _explain_refusal(instruction: str) -> str:
    if reason := REFUSALS.get(instruction):
        return f"{instruction} is not supported: {reason}"
    return (
        f"{instruction[:40]!r} is no instruction; use FROM, SYSTEM, MESSAGE, PARAMETER or LICENSE"
    )


def parse_modelfile(text: str) -> VariantDefinition:
    """Parse and check a Modelfile whose lines end with a line feed."""
    bases = []
    system = None
    parameters: dict[str, Any] = {}
    messages = []
    licenses = []
    refusals = []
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
                refusals.append(f"MESSAGE {name[:40]}: the role is system, user or assistant")
            case "PARAMETER" if name == "stop":
                parameters.setdefault(name, []).append(value)
            case "PARAMETER":
                parameters[name] = _parse_number(value)
            case _ if instruction in _WITHOUT_EFFECT:
                parameters[instruction] = value  # The daemon says that it has no effect.
            case _:
                refusals.append(_explain_refusal(instruction))
    try:
        translate_parameters(parameters)
        preset = msgspec.convert(messages, PresetMessages)
    except msgspec.ValidationError as error:
        refusals.append(f"MESSAGE: {error}")
    except ValueError as error:
        refusals.append(str(error))
    model = bases[0][:200] if bases else ""
    if len(bases) != 1 or not model:
        refusals.append("it needs exactly one line `FROM NAME`")
    if _OLLAMA_BLOB.fullmatch(model):
        model = header[1] if (header := _NAME_IN_HEADER.search(text)) else "NAME"
        refusals.append(
            f"FROM names a file in Ollama's store: write `FROM {model}` instead, or take that "
            "model as it is with `pxd pull MODEL`"
        )
    if refusals:
        message = "\n  ".join(list(dict.fromkeys(refusals))[:_MAX_REFUSALS])
        raise ValueError(message.replace("pull MODEL", f"pull {shlex.quote(model or 'MODEL')}"))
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
        if quote:
            following = (line for _, line in lines)
            value = _read_quoted(value.removeprefix(quote), following, quote, where)
        yield instruction, name, value if quote else value.rstrip()


def _read_quoted(first_line: str, following: Iterator[str], quote: str, where: str) -> str:
    """Return a value from after its opening quote, and take the lines that it spans."""
    parts: list[str] = []
    num_quotes = 0
    for line in chain([first_line], following):
        pieces = line.rstrip().split(quote)
        is_closed = len(pieces) > 1 and not pieces[-1]
        for index, piece in enumerate(pieces[1:], start=1):
            num_quotes += 1
            # Quotes within the value come in pairs, and may hold a "#".
            is_comment = piece.lstrip().startswith("#") and not (is_closed and piece[0] == "#")
            if is_comment and num_quotes % 2:
                return "\n".join([*parts, quote.join(pieces[:index])])
        if is_closed:
            return "\n".join([*parts, quote.join(pieces[:-1])])
        if num_quotes % 2 and not parts:
            raise ValueError(f"{where} has text after its closing {quote}")
        parts.append(line)
    raise ValueError(f"{where} has no closing {quote} at the end of a line")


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
    context = given.pop("num_ctx", 0)
    seed = None
    refusals = []
    try:
        seed = msgspec.convert({"seed": given.pop("seed", None)}, Variant).seed
    except msgspec.ValidationError:
        refusals.append("PARAMETER seed: expected an integer, or -1 for a random one")
    if not (isinstance(context, int) and 0 <= context <= MAX_CONTEXT):
        refusals.append("PARAMETER num_ctx: expected a number of tokens")
    if given.get("num_predict") in (0, -1, -2):  # Ollama's spellings of "no limit".
        given["num_predict"] = MAX_CONTEXT
    if given.get("top_k") == -1:
        given["top_k"] = 0
    if isinstance(given.get("stop"), str):
        given["stop"] = [given["stop"]]
    values: dict[str, Any] = {}
    for name, value in given.items():
        if name in _PARAMETERS:
            try:
                values |= validate_settings({_PARAMETERS[name]: value}, _label_parameter)
            except ValueError as error:
                refusals.append(str(error))
        elif name not in _WITHOUT_EFFECT and _SWITCHED_OFF.get(name) != value:
            refusals.append(f"PARAMETER {name[:40]} is not supported; see `pxd help models`")
    if refusals:
        raise ValueError("\n  ".join(refusals[:_MAX_REFUSALS]))
    return Parameters(values, seed, context, [name for name in given if name in _WITHOUT_EFFECT])


def _label_parameter(field: str) -> str:
    return f"PARAMETER {_OLLAMA_NAMES.get(field, field)}"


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
