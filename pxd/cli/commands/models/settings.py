"""`pxd set` and `pxd show`: a model's system prompt, sampling, context and aliases."""

import inspect
import sys
from typing import Annotated, Any

import typer
from msgspec.inspect import FloatType, IntType, LiteralType

from pxd.api_types.operations import SettingsChange, SettingsView
from pxd.api_types.stored import StoredModel
from pxd.cli import progress
from pxd.cli.commands.cluster.access import format_confirmations
from pxd.cli.commands.models.options import (
    Context,
    KnownModel,
    WithVision,
    absolutize_if_path,
    parse_context_option,
)
from pxd.cli.commands.models.pin import wait_until_loaded
from pxd.cli.http_client import Client
from pxd.cli.options import (
    DataDir,
    Json,
    Node,
    UsageError,
    build_help,
    print_json,
    print_result,
    print_wrapped,
)
from pxd.cli.output import screen_width, show
from pxd.cli.user_input import decode_argument
from pxd.cluster.model_settings import FIELDS, validate_settings
from pxd.model_options import MAX_PARALLEL, ModelOptions
from pxd.views.formats import format_parameter_count, sanitize, sanitize_multiline
from pxd.views.layout import format_layout
from pxd.views.messages import with_lines
from pxd.views.model_settings import (
    PRECEDENCE_NOTE,
    build_setting_rows,
    explain_unreadable_defaults,
)
from pxd.views.tables import Column, build_table

SET_HELP = build_help(
    "Change the settings of a model or a variant on all machines. They override the defaults in "
    "the model's files, and a request can override them in turn. Changing --context, --parallel, "
    "--kv-bits or --vision reloads the model if it is loaded.",
    ('pxd set qwen3:8b --system "Be brief." --temperature 0.2', ""),
    ('pxd set qwen3:8b --system "$(cat prompt.txt)"', ""),
    ("pxd set qwen3:8b --context 64k", "set the context length"),
    ("pxd set qwen3:8b --alias gpt-4o", "for clients with a fixed model name"),
    ("pxd set qwen3:8b --alias default", "make it the default model"),
    ("pxd set qwen3:8b --unset system", "go back to the default"),
)
SHOW_HELP = build_help(
    "Show a model's details, aliases and settings, and where each setting comes from.",
    ("pxd show qwen3:8b", ""),
    ("pxd show qwen3:8b --system", "print the full system prompt"),
)

_FLAGS = {"repetition_penalty": ("--repetition-penalty", "--repeat-penalty")}
"""Settings with several flags. Ollama and llama.cpp say `--repeat-penalty`."""
_PYTHON_TYPES: dict[type, type] = {IntType: int, FloatType: float}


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
        bool, typer.Option("--truncate", help="Shorten chats and texts that exceed the context.")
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
    parallel: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help=f"Reserve memory for N concurrent requests (up to {MAX_PARALLEL}) in each copy, "
            "on more machines if necessary. By default, requests get the memory that is left over.",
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
    **generated_options: Any,
) -> None:
    options = generated_options | {
        "system": system and decode_argument(system, "--system"),
        "stop": stop or None,
        "truncate": "on" if truncate else None,
        "vision": _format_switch(vision),
        "replicas": int(replicas) if replicas and replicas.isdecimal() else replicas,
        "parallel": parallel,
    }
    values: dict[str, Any] = {field: value for field, value in options.items() if value is not None}
    if context is not None:
        # "auto" parses as 0, and resets the setting.
        values["context"] = parse_context_option(context) or None
    try:
        validate_settings(values, lambda field: f"--{_option_name(field)}")
    except ValueError as error:
        raise UsageError(str(error)) from error
    # In the request, None resets a setting. A new value wins over `--unset`.
    values = dict.fromkeys(_parse_unset_option(unset or [])) | values
    if not (values or alias or unalias):
        raise UsageError("nothing to set; `pxd set --help` lists the settings")
    client = Client(node, data_dir).for_managing()
    body = {"model": absolutize_if_path(name), "settings": values}
    body |= {"add_aliases": alias or [], "remove_aliases": unalias or []}
    # Checking a context can take a while for a large model.
    with progress.exit_on_ctrl_c("the change is still made if it is valid; see `pxd show`"):
        change = client.control("models/set", SettingsChange, body, no_timeout=True)
    print_result(change, _format_change(change, has_new_alias=bool(alias)), as_json=as_json)
    needs_reload = any(field in ModelOptions.__struct_fields__ for field in values)
    if needs_reload and not change.undo:  # `--unset all` leaves a variant's load alone.
        needs_reload = change.model not in client.status().variants
    if needs_reload and not no_wait and not change.note:
        with progress.exit_on_ctrl_c("the reload continues", undo=change.undo):
            load = client.status().load_of(change.model)
            wait_until_loaded(client, load, change.settings.options, quiet=as_json, may_unload=True)


def _format_switch(is_on: bool | None) -> str | None:
    if is_on is None:
        return None
    return "on" if is_on else "off"


def _parse_unset_option(names: list[str]) -> list[str]:
    """Return the fields that `--unset` names. Raises `UsageError` for an unknown one."""
    fields = [name.replace("-", "_") for name in names]
    if unknown := [field for field in fields if field not in (*FIELDS, "all")]:
        known = ", ".join(map(_option_name, FIELDS))
        raise UsageError(
            f"--unset: unknown setting {_option_name(unknown[0])!r}; choose from {known}"
        )
    return list(FIELDS) if "all" in fields else fields


def _make_setting_parameter(name: str) -> inspect.Parameter:
    """Create the Typer option for a numeric or multiple-choice setting, such as `--top-p`."""
    field = FIELDS[name]
    value_type: Any
    if isinstance(field.type, LiteralType):
        value_type = type(field.type.values[0])
        metavar = "VALUE"
    else:
        value_type = _PYTHON_TYPES[type(field.type)]
        metavar = "N"
    help_text = f"{field.setting.label}: {field.allowed_values_text}."
    option = typer.Option(*_FLAGS.get(name, ()), metavar=metavar, help=help_text)
    return inspect.Parameter(
        name,
        inspect.Parameter.POSITIONAL_OR_KEYWORD,
        default=None,
        annotation=Annotated[value_type | None, option],
    )


def _build_signature() -> inspect.Signature:
    """Return the signature of `set_settings`, with an option for each setting it does not name."""
    declared = inspect.signature(set_settings).parameters
    generated = [_make_setting_parameter(name) for name in FIELDS if name not in declared]
    model, context, system, *others, _kwargs = declared.values()
    # This is the order in `--help`.
    return inspect.Signature([model, context, system, *generated, *others])


# Typer reads the options from the signature.
set_settings.__signature__ = _build_signature()  # type: ignore[attr-defined]


def show_model(
    name: Annotated[
        str | None,
        typer.Argument(
            metavar="[MODEL]", help="A name from `pxd list`. Omit it for the default model."
        ),
    ] = None,
    system: Annotated[bool, typer.Option("--system", help="Print the system prompt.")] = False,
    modelfile: Annotated[
        bool, typer.Option("--modelfile", help="Print a Modelfile for `pxd create`.")
    ] = False,
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    client = Client(node, data_dir).for_managing()
    name = name or client.status().default_name
    if not name:
        raise UsageError(
            with_lines("there is no default model yet", "Name a model: `pxd show MODEL`")
        )
    view = client.control("models/show", SettingsView, {"model": absolutize_if_path(name)})
    if as_json:
        print_json(view)
    elif system or modelfile:
        text = view.modelfile.removesuffix("\n") if modelfile else view.effective.get("system", "")
        print(sanitize_multiline(text) if sys.stdout.isatty() else text)
    else:
        _print_overview(client, view)


def _print_overview(client: Client, view: SettingsView) -> None:
    rows = build_setting_rows(view)
    columns = (
        Column("setting", [_option_name(field) for field in rows]),
        Column("value", [_truncate(row.shown) for row in rows.values()], min_width=16),
        Column("from", [row.origin or "-" for row in rows.values()]),
    )
    print_wrapped(sanitize(view.model) + _format_aliases(view.aliases, ", also called "))
    if view.variant_of:
        print_wrapped(f"A variant of {sanitize(view.variant_of)}, whose memory it shares.")
    if view.variants:
        print_wrapped(_format_aliases(view.variants, "Variants: "))
    if view.split_note:
        print_wrapped(sanitize(view.split_note))
    for model in client.status().stored:
        if model.name == (view.variant_of or view.model):
            print_wrapped(_format_details(model))
            if "completion" in model.capabilities:
                tool_calls = sanitize(view.tool_calls) or "tested when the model loads"
                print_wrapped(f"Tool calls: {tool_calls}")
    for layout in view.layouts:
        print_wrapped("\n".join(map(sanitize, format_layout(layout))))
        print_wrapped(f"Speculative decoding: {sanitize(layout.drafts)}")
        if layout.is_requantized:
            print_wrapped(
                "Weights: rounded to 8-bit integers on MLX, which cannot use them as stored"
            )
    show("", build_table(*columns, width=screen_width()), "")
    if view.messages:
        print_wrapped(f"Messages before each chat: {len(view.messages)}; --modelfile prints them.")
    if view.seed is not None:
        print_wrapped(f"Seed: {view.seed}")
    if view.ignored:
        print_wrapped(sanitize(view.ignored))
    print_wrapped(" ".join(filter(None, (PRECEDENCE_NOTE, explain_unreadable_defaults(view)))))


def _format_details(model: StoredModel) -> str:
    details = model.details
    facts = [details.family]
    if details.num_parameters:
        facts.append(f"{format_parameter_count(details.num_parameters)} parameters")
    facts.append(f"{details.format} {details.precision}".strip())
    if model.max_context:
        facts.append(f"context up to {model.max_context:,}")
    facts.append(", ".join(model.capabilities))
    if model.source not in ("", model.name):
        facts.append(f"from {model.source}")
    return sanitize(" · ".join(fact for fact in facts if fact))


def _format_change(change: SettingsChange, *, has_new_alias: bool) -> str:
    lines = [
        f"Updated {sanitize(change.model)}. {format_confirmations(change.confirmations)}".strip()
    ]
    lines += (
        f"{sanitize(alias)} no longer refers to {sanitize(old_model)}."
        for alias, old_model in change.moved.items()
    )
    if change.note:
        lines.append(f"Note: {sanitize_multiline(change.note)}")
    if change.costs:
        lines.append(sanitize_multiline(change.costs))
    if has_new_alias:
        lines.append(f"{_format_aliases(change.aliases, 'Aliases: ')}.")
    return "\n".join(lines)


def _option_name(field: str) -> str:
    return field.replace("_", "-")


def _truncate(text: str) -> str:
    return text if len(text) <= 60 else f"{text[:59]}…"


def _format_aliases(aliases: list[str], prefix: str) -> str:
    return prefix + ", ".join(map(sanitize, aliases)) if aliases else ""
