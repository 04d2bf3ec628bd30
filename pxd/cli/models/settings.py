"""`pxd set` and `pxd show`: a model's system prompt, sampling, context and aliases."""

import inspect
import sys
from typing import Annotated, Any

import typer
from msgspec.inspect import FloatType, IntType, LiteralType

from pxd.cli import progress
from pxd.cli.access import confirmed_by
from pxd.cli.http_client import Client
from pxd.cli.models.options import (
    Context,
    KnownModel,
    WithVision,
    context_tokens,
    known_model,
)
from pxd.cli.models.pin import await_loaded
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
from pxd.cluster.model_settings import FIELDS, checked_values
from pxd.views.formats import clean, clean_output
from pxd.views.model_settings import PRECEDENCE, setting_rows, unread_note
from pxd.views.operation_types import SettingsChange, SettingsView
from pxd.views.status_types import StoredModel
from pxd.views.tables import Column, table
from pxd.wire import ModelOptions

SET_HELP = with_examples(
    "Change a model's settings on all nodes. They override the defaults in the model's files, and "
    "a request can override them in turn. Changing --context, --kv-bits or --vision "
    "reloads the model if it is loaded.",
    ('pxd set qwen3:8b --system "Be brief." --temperature 0.2', ""),
    ('pxd set qwen3:8b --system "$(cat prompt.txt)"', ""),
    ("pxd set qwen3:8b --context 64k", "set the context length"),
    ("pxd set qwen3:8b --alias gpt-4o", "for clients with a fixed model name"),
    ("pxd set qwen3:8b --alias default", "make it the default model"),
    ("pxd set qwen3:8b --unset system", "go back to the default"),
)
SHOW_HELP = with_examples(
    "Show a model's details, aliases and settings, and where each setting comes from.",
    ("pxd show qwen3:8b", ""),
    ("pxd show qwen3:8b --system", "print the full system prompt"),
)

_FLAGS = {"repetition_penalty": ("--repetition-penalty", "--repeat-penalty")}
"""The second is Ollama's and llama.cpp's name."""
_NUMBERS: dict[type, type] = {IntType: int, FloatType: float}


def set_settings(
    name: KnownModel,
    context: Context = None,
    system: Annotated[
        str | None,
        typer.Option(metavar="TEXT", help="System prompt for requests that have none."),
    ] = None,
    stop: Annotated[
        list[str] | None, typer.Option(metavar="TEXT", help="Stop sequence. Repeatable.")
    ] = None,
    truncate: Annotated[
        bool, typer.Option("--truncate", help="Truncate inputs too long to embed or rerank.")
    ] = False,
    vision: WithVision = None,
    replicas: Annotated[
        str | None,
        typer.Option(
            metavar="N|all",
            help="How many copies to load. By default there is one, and more under load. With 1, "
            "no other machine fetches a pinned model's files to stand by.",
        ),
    ] = None,
    alias: Annotated[
        list[str] | None, typer.Option(metavar="NAME", help="Add an alias. Repeatable.")
    ] = None,
    unalias: Annotated[
        list[str] | None, typer.Option(metavar="NAME", help="Remove an alias. Repeatable.")
    ] = None,
    unset: Annotated[
        list[str] | None,
        typer.Option(metavar="SETTING|all", help="Reset a setting to its default. Repeatable."),
    ] = None,
    no_wait: progress.NoWait = False,
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
    **derived: Any,
) -> None:
    given = derived | {
        "system": system,
        "stop": stop or None,
        "truncate": "on" if truncate else None,
        "vision": None if vision is None else "on" if vision else "off",
        "replicas": int(replicas) if replicas and replicas.isdecimal() else replicas,
    }
    values: dict[str, Any] = {field: value for field, value in given.items() if value is not None}
    if context is not None:
        values["context"] = context_tokens(context) or None
    try:
        checked_values(values, lambda field: f"--{_word(field)}")
    except ValueError as error:
        raise UsageError(str(error)) from error
    values = dict.fromkeys(_unset_fields(unset or [])) | values
    if not (values or alias or unalias):
        raise UsageError("nothing to set; `pxd set --help` lists the settings")
    client, body = Client(node, data_dir), {"model": known_model(name), "settings": values}
    body |= {"add_aliases": alias or [], "remove_aliases": unalias or []}
    # Checking a context can take a while for a large model.
    done = client.control("models/set", SettingsChange, body, no_timeout=True)
    say(done, _changed(done, has_new_alias=bool(alias)), as_json=as_json)
    if values.keys() & ModelOptions.__struct_fields__ and not no_wait:
        await_loaded(client, done.model, done.settings.options, quiet=as_json, may_unload=True)


def _unset_fields(names: list[str]) -> list[str]:
    """The fields that `--unset` names. Raises `UsageError`."""
    fields = [name.replace("-", "_") for name in names]
    if unknown := [field for field in fields if field not in (*FIELDS, "all")]:
        known = ", ".join(map(_word, FIELDS))
        raise UsageError(f"--unset: unknown setting {_word(unknown[0])!r}; choose from {known}")
    return list(FIELDS) if "all" in fields else fields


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


def show_model(
    name: KnownModel,
    system: Annotated[bool, typer.Option("--system", help="Print the system prompt.")] = False,
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    client = Client(node, data_dir)
    view = client.control("models/show", SettingsView, {"model": known_model(name)})
    if as_json:
        print_json(view)
    elif system:
        text = view.settings.system
        text = view.files.get("system", "") if text is None else text
        print(clean_output(text) if sys.stdout.isatty() else text)
    else:
        rows = setting_rows(view)
        columns = (
            Column("setting", [_word(field) for field in rows]),
            Column("value", [_short(row.shown) for row in rows.values()], min_width=16),
            Column("from", [row.origin or "-" for row in rows.values()]),
        )
        print_wrapped(clean(view.model) + _aliases(view.aliases, ", also called "))
        if view.split_note:
            print_wrapped(clean(view.split_note))
        for model in client.status().stored:
            if model.name == view.model:
                print_wrapped(_details(model))
                if "completion" in model.capabilities:
                    tool_calls = clean(view.tool_calls) or "tested when the model loads"
                    print_wrapped(f"Tool calls: {tool_calls}")
        show("", table(*columns, width=screen_width()), "")
        print_wrapped(" ".join(filter(None, (PRECEDENCE, unread_note(view)))))


def _details(model: StoredModel) -> str:
    details = model.details
    count = details.parameters
    facts = (
        details.family,
        count
        and (f"{count / 1e9:.1f}B" if count >= 1e9 else f"{count / 1e6:.3g}M") + " parameters",
        f"{details.format} {details.precision}".strip(),
        model.max_context and f"context up to {model.max_context:,}",
        ", ".join(model.capabilities),
        model.source not in ("", model.name) and f"from {model.source}",
    )
    return clean(" · ".join(each for each in facts if each))


def _changed(done: SettingsChange, *, has_new_alias: bool) -> str:
    lines = [f"Updated {clean(done.model)}. {confirmed_by(done.confirmations)}".strip()]
    lines += (f"{clean(new)} no longer refers to {clean(old)}." for new, old in done.moved.items())
    if has_new_alias:
        lines.append(f"{_aliases(done.aliases, 'Aliases: ')}.")
    return "\n".join(lines)


def _word(field: str) -> str:
    return field.replace("_", "-")


def _short(text: str) -> str:
    return text if len(text) <= 60 else f"{text[:59]}…"


def _aliases(aliases: list[str], before: str) -> str:
    return before + ", ".join(map(clean, aliases)) if aliases else ""
