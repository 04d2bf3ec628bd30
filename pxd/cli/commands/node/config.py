"""`pxd config`: show and save default options for `pxd start`."""

import json
import os
import re
import sys
from pathlib import Path
from typing import Annotated

import msgspec
import typer
from rich.console import Console

from pxd.cli.commands.node.start import (
    ConfigOption,
    build_settings,
    config_option,
    config_options,
    parse_config_value,
    read_config,
)
from pxd.cli.find_daemon import data_dir_of_environment
from pxd.cli.options import CommandError, DataDir, Json, UsageError, print_json, with_examples
from pxd.cli.output import show
from pxd.settings import DataFiles, Option, Settings, data_dir_option, expand_home
from pxd.units import parse_size
from pxd.views.formats import clean
from pxd.views.tables import GREY, PIPE_WIDTH, Column, table

HELP = with_examples(
    "Show or save default options for `pxd start`. They are stored in config.toml in the data "
    "directory. Options on the command line override them.",
    ("pxd config", "show all options"),
    ("pxd config memory 8GB", "limit memory from the next start on"),
    ("pxd config relay true", "flags take true or false"),
    ("pxd config memory --unset", "go back to the default"),
)


def config(
    name: Annotated[
        str | None, typer.Argument(metavar="NAME", help="An option, such as memory.")
    ] = None,
    value: Annotated[str | None, typer.Argument(metavar="VALUE", help="The value to save.")] = None,
    unset: Annotated[bool, typer.Option("--unset", help="Remove the saved value.")] = False,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    path = DataFiles(expand_home(data_dir or data_dir_of_environment()).absolute()).config
    saved = read_config(path.parent)
    if name is not None:
        name = name.removeprefix("--")
        config_option(name)
        if unset and value is not None:
            raise UsageError("use either a value or --unset")
        if unset or value is not None:
            save_option(path.parent, name, value)
            saved = read_config(path.parent)
    elif unset:
        raise UsageError("--unset needs the name of an option")
    options = config_options()
    if name is not None:
        options = {name: options[name]}
    if as_json:
        print_json(
            {key: saved[entry.field] for key, entry in options.items() if entry.field in saved}
        )
        return
    _show_options(options, saved)
    if value is not None or unset:
        dir_option = data_dir_option(path.parent)
        show("", f"Takes effect after `pxd start{dir_option}` or `pxd restart{dir_option}`.")
    elif name is None:
        show("", "`pxd start --help-all` describes them.")


def _show_options(options: dict[str, ConfigOption], saved: dict[str, object]) -> None:
    defaults = {field.name: field.default for field in msgspec.structs.fields(Settings)}
    values = []
    origins = []
    for entry in options.values():
        option = entry.option
        if entry.field in saved:
            values.append(_format_value(saved[entry.field], option))
            origins.append("saved")
        else:
            values.append(option.default or _format_value(defaults[entry.field], option))
            origins.append("default")
    columns = (
        Column("option", list(options), style="bold"),
        Column("value", [clean(value) for value in values], min_width=12),
        Column("from", origins),
        Column("", [entry.option.help for entry in options.values()], rank=1, style=GREY),
    )
    show(table(*columns, width=Console().width if sys.stdout.isatty() else PIPE_WIDTH))


def checked_option(data_dir: Path, name: str, text: str | None) -> object:
    """Validate an option, and return the value to write to config.toml; None if `text` is None.

    Raises `UsageError` if `pxd start` would reject it in combination with the saved options.
    """
    entry = config_option(name)
    saved = read_config(data_dir)
    saved.pop(entry.field, None)
    if text is not None:
        field, value = parse_config_value(name, text, typed=False)
        saved[field] = value
    # This makes paths absolute and completes addresses.
    normalized = getattr(build_settings(**saved, data_dir=data_dir), entry.field)
    if text is None:
        return None
    if entry.option.parse and text[-1].isalpha():
        return text  # A number with a unit stays as it was typed.
    return normalized


def save_option(data_dir: Path, name: str, text: str | None) -> None:
    """Save an option for later starts, or unset it with None. Raises `CommandError`."""
    _write_option(DataFiles(data_dir).config, name, checked_option(data_dir, name, text))


def _format_value(value: object, option: Option) -> str:
    if option.parse and isinstance(value, float):
        return f"{value:.4g} GiB" if option.parse is parse_size else f"{value:g} s"
    if isinstance(value, str | None):
        return value or "-"
    return f"{value:g}" if isinstance(value, float) else json.dumps(value)


def _write_option(path: Path, name: str, value: object) -> None:
    """Replace one option's line and keep all other lines. Raises `CommandError`."""
    import tomllib

    from pxd.identity import write_private

    old = path.read_text("utf-8") if path.exists() else ""
    expected = tomllib.loads(old)
    expected.pop(name, None)
    assignment = re.compile(rf"\s*[\"']?{name}[\"']?\s*=")
    lines = [line for line in old.splitlines() if not assignment.match(line)]
    if value is not None:
        expected[name] = value
        # For these types, TOML writes values as JSON does.
        lines.append(f"{name} = {json.dumps(value, ensure_ascii=False)}")
    text = "".join(f"{line}\n" for line in lines)
    if tomllib.loads(text) != expected:
        raise CommandError(f"{path} does not have one option per line; edit it by hand")
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_private(path, text.encode())
        if os.getuid() == 0:
            # The machine's service runs as another user, who owns the directory.
            owner = path.parent.stat()
            os.chown(path, owner.st_uid, owner.st_gid)
    except OSError as error:
        raise CommandError(f"cannot write {path}: {error.strerror or error}") from error
