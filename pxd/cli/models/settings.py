"""`pxd models set`, `unset` and `show`: a model's system prompt, sampling, context and aliases."""

import inspect
import shlex
import sys
from pathlib import Path
from typing import Annotated, Any

import typer
from msgspec.inspect import FloatType, IntType, LiteralType

from pxd.cli.access import confirmed_by
from pxd.cli.context_option import context_tokens
from pxd.cli.http_client import Client
from pxd.cli.models.options import Prefer, WithVision, vision_setting
from pxd.cli.options import (
    DataDir,
    Json,
    Node,
    UsageError,
    print_json,
    print_wrapped,
    say,
    with_examples,
)
from pxd.cli.output import screen_width, show
from pxd.cluster.model_settings import FIELDS, MAX_SYSTEM_PROMPT, checked_values
from pxd.views.formats import clean, clean_output
from pxd.views.model_settings import PRECEDENCE, setting_rows, unread_note
from pxd.views.operation_types import SettingsChange, SettingsView
from pxd.views.tables import Column, table

SET_HELP = with_examples(
    "Change settings of a model on all nodes, whether it is loaded or not. Other settings stay as "
    "they are. A request's own fields come first, then these, then the model's files.",
    ('pxd models set qwen3:8b --system "Be brief." --temperature 0.2', ""),
    ("pxd models set qwen3:8b --system-file prompt.txt --reasoning off", ""),
    ("pxd models set qwen3:8b --context 32k", "also when it is loaded on demand"),
    ("pxd models set qwen3:8b --alias gpt-4o", "for clients that insist on a name"),
)
UNSET_HELP = with_examples(
    "Remove settings or aliases of a model on all nodes. What its files say counts again.",
    ("pxd models unset qwen3:8b system temperature", ""),
    ("pxd models unset qwen3:8b --alias gpt-4o", ""),
    ("pxd models unset qwen3:8b --all", "all settings and aliases"),
)
SHOW_HELP = with_examples(
    "Show a model's settings, where each comes from, and its aliases.",
    ("pxd models show qwen3:8b", ""),
    ("pxd models show qwen3:8b --system", "only its system prompt, in full"),
)

_FLAGS = {"repetition_penalty": ("--repetition-penalty", "--repeat-penalty")}
"""The second is Ollama's and llama.cpp's name."""
_NUMBERS: dict[type, type] = {IntType: int, FloatType: float}

Name = Annotated[str, typer.Argument(metavar="NAME", help="A model's name, or an alias.")]


def set_settings(
    name: Name,
    system: Annotated[
        str | None, typer.Option(metavar="TEXT", help="For chats without a system message.")
    ] = None,
    system_file: Annotated[
        str | None, typer.Option(metavar="FILE", help="The same from a file; - for stdin.")
    ] = None,
    stop: Annotated[
        list[str] | None,
        typer.Option(metavar="TEXT", help="Ends a completion. Repeat the option for several."),
    ] = None,
    truncate: Annotated[
        bool, typer.Option("--truncate", help="Shorten texts that are too long to embed or rerank.")
    ] = False,
    context: Annotated[
        str | None,
        typer.Option(metavar="TOKENS|auto", help="Such as 32k. auto takes as much as fits."),
    ] = None,
    vision: WithVision = None,
    prefer: Prefer = None,
    alias: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help="Another name for it. Repeat the option for several."),
    ] = None,
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
    **derived: Any,
) -> None:
    if system is not None and system_file is not None:
        raise UsageError("give --system or --system-file, not both")
    given = derived | {
        "system": system if system_file is None else _read_prompt(system_file),
        "stop": stop or None,
        "truncate": "on" if truncate else None,
        "vision": vision_setting(vision),
        "prefer": prefer,
    }
    values: dict[str, Any] = {field: value for field, value in given.items() if value is not None}
    if context is not None:
        values["context"] = context_tokens(context) or None
    if not values and not alias:
        raise UsageError("say what to set, such as --temperature 0.2; --help lists all settings")
    try:
        checked_values(values, lambda field: f"--{_word(field)}")
    except ValueError as error:
        raise UsageError(str(error)) from error
    body = {"model": name, "settings": values, "add_aliases": alias or []}
    _change(Client(node, data_dir), body, as_json=as_json)


def _signature() -> inspect.Signature:
    """That of `set_settings`, with an option for each setting that has none there."""
    *written, _ = inspect.signature(set_settings).parameters.values()
    derived = []
    for name, field in FIELDS.items():
        if all(name != each.name for each in written):
            is_choice = isinstance(field.type, LiteralType)
            kind = type(field.type.values[0]) if is_choice else _NUMBERS[type(field.type)]  # type: ignore[attr-defined]
            help = f"{field.setting.label}: {field.allowed}."
            flags = _FLAGS.get(name, ())
            option = typer.Option(*flags, metavar="VALUE" if is_choice else "N", help=help)
            hint = Annotated[kind | None, option]  # type: ignore[valid-type]
            derived.append(written[1].replace(name=name, annotation=hint))
    return inspect.Signature([*written[:3], *derived, *written[3:]])


# Typer reads the options from the signature.
set_settings.__signature__ = _signature()  # type: ignore[attr-defined]


def unset_settings(
    name: Name,
    settings: Annotated[
        list[str] | None,
        typer.Argument(metavar="[SETTING]...", help="As `pxd models show` names them."),
    ] = None,
    alias: Annotated[
        list[str] | None, typer.Option(metavar="NAME", help="Remove this alias.")
    ] = None,
    everything: Annotated[bool, typer.Option("--all", help="All settings and aliases.")] = False,
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    fields, client = [word.replace("-", "_") for word in settings or ()], Client(node, data_dir)
    if unknown := [field for field in fields if field not in FIELDS]:
        known = ", ".join(map(_word, FIELDS))
        raise UsageError(f"there is no setting {_word(unknown[0])!r}; there is {known}")
    if everything:
        fields, alias = list(FIELDS), _view(client, name).aliases
    if not fields and not alias:
        raise UsageError("name the settings to remove, or give --alias NAME or --all")
    body = {"model": name, "settings": dict.fromkeys(fields), "remove_aliases": alias or []}
    _change(client, body, as_json=as_json)


def show_settings(
    name: Name,
    system: Annotated[bool, typer.Option("--system", help="Print the system prompt.")] = False,
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    view = _view(Client(node, data_dir), name)
    if as_json:
        print_json(view)
    elif system:
        own = view.settings.system
        text = view.files.get("system", "") if own is None else own
        print(clean_output(text) if sys.stdout.isatty() else text)
    else:
        rows = setting_rows(view)
        columns = (
            Column("setting", [_word(field) for field in rows]),
            Column("value", [_short(row.shown) for row in rows.values()], min_width=16),
            Column("from", [row.origin or "-" for row in rows.values()]),
        )
        print_wrapped(clean(view.model) + _aliases(view.aliases, ", also called "))
        show("", table(*columns, width=screen_width()), "")
        print_wrapped(" ".join(filter(None, (PRECEDENCE, unread_note(view)))))


def _view(client: Client, name: str) -> SettingsView:
    return client.control("models/show", SettingsView, {"model": name})


def _change(client: Client, body: dict[str, Any], *, as_json: bool) -> None:
    # Checking a context can take a while for a large model.
    done = client.control("models/set", SettingsChange, body, no_timeout=True)
    model = clean(done.model)
    lines = [f"The settings of {model} are changed. {confirmed_by(done.confirmations)}"]
    lines += (f"{clean(alias)} no longer means {clean(old)}." for alias, old in done.moved.items())
    if body.get("add_aliases"):
        lines.append(f"Clients can also call it{_aliases(done.aliases, ' ')}.")
    if {"context", "kv_bits", "vision"} & {
        field for field, value in body["settings"].items() if value
    }:
        lines.append("`pxd status` shows the context that it has while it is loaded.")
    if body["settings"].get("prefer") == "latency":
        lines.append("`pxd status` shows whether it gets a group, and what that gains.")
    lines.append(f"`pxd models show {shlex.quote(model)}` shows all its settings.")
    say(done, "\n".join(lines), as_json=as_json)


def _read_prompt(file: str) -> str:
    """The text without the line break at the file's end. Raises `UsageError`."""
    try:
        with sys.stdin.buffer if file == "-" else Path(file).expanduser().open("rb") as source:
            data = source.read(4 * MAX_SYSTEM_PROMPT + 16)
        if len(data) > 4 * MAX_SYSTEM_PROMPT:
            raise UsageError(f"--system-file: give at most {MAX_SYSTEM_PROMPT:,} characters")
        return data.decode("utf-8-sig").removesuffix("\n").removesuffix("\r")
    except OSError as error:
        raise UsageError(f"--system-file: cannot read {file}: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise UsageError(f"--system-file: {file} is not a text in UTF-8") from error


def _word(field: str) -> str:
    return field.replace("_", "-")


def _short(text: str) -> str:
    return text if len(text) <= 60 else f"{text[:59]}…"


def _aliases(aliases: list[str], before: str) -> str:
    return before + ", ".join(map(clean, aliases)) if aliases else ""
