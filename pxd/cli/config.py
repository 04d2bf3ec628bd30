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

from pxd.cli.find_daemon import data_dir_of_environment
from pxd.cli.options import CommandError, DataDir, Json, UsageError, print_json, with_examples
from pxd.cli.output import show
from pxd.cli.start import (
    build_settings,
    config_option,
    config_options,
    parse_config_value,
    read_config,
)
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
    kept = read_config(path.parent)
    if name is not None:
        name = name.removeprefix("--")
        config_option(name)
        if unset and value is not None:
            raise UsageError("use either a value or --unset")
        if unset or value is not None:
            save_option(path.parent, name, value)
            kept = read_config(path.parent)
    elif unset:
        raise UsageError("--unset needs the name of an option")
    options = {
        each: (field, kind, option)
        for each, (field, kind, option) in config_options().items()
        if name in (each, None)
    }
    if as_json:
        print_json({each: kept[field] for each, (field, *_) in options.items() if field in kept})
        return
    defaults = {each.name: each.default for each in msgspec.structs.fields(Settings)}
    values = [
        _written(kept[field], option)
        if field in kept
        else option.default or _written(defaults[field], option)
        for field, _, option in options.values()
    ]
    columns = (
        Column("option", list(options), style="bold"),
        Column("value", [clean(each) for each in values], min_width=12),
        Column("from", ["saved" if each[0] in kept else "default" for each in options.values()]),
        Column("", [each[2].help for each in options.values()], rank=1, style=GREY),
    )
    show(table(*columns, width=Console().width if sys.stdout.isatty() else PIPE_WIDTH))
    if value is not None or unset:
        which = data_dir_option(path.parent)
        show("", f"Takes effect after `pxd start{which}` or `pxd restart{which}`.")
    elif name is None:
        show("", "`pxd start --help-all` describes them.")


def checked_option(data_dir: Path, name: str, text: str | None) -> object:
    """What config.toml gets for an option, if `pxd start` takes it beside the saved ones; None
    without a `text`. Raises `UsageError`."""
    field, _, option = config_option(name)
    kept = read_config(data_dir)
    kept.pop(field, None)
    if text is not None:
        kept |= [parse_config_value(name, text, typed=False)]
    # Paths become absolute, and addresses complete.
    checked = getattr(build_settings(**kept, data_dir=data_dir), field)
    # A number with a unit stays as it was typed.
    return text if text is None or (option.parse and text[-1].isalpha()) else checked


def save_option(data_dir: Path, name: str, text: str | None) -> None:
    """Save an option for later starts, or unset it with None. Raises `CommandError`."""
    _write(DataFiles(data_dir).config, name, checked_option(data_dir, name, text))


def _written(value: object, option: Option) -> str:
    if option.parse and isinstance(value, float):
        return f"{value:.4g} GiB" if option.parse is parse_size else f"{value:g} s"
    if isinstance(value, str | None):
        return value or "-"
    return f"{value:g}" if isinstance(value, float) else json.dumps(value)


def _write(path: Path, name: str, value: object) -> None:
    """Replace the line of one option, so that what people wrote beside it stays.

    Raises `CommandError`.
    """
    import tomllib

    from pxd.identity import write_private

    old = path.read_text("utf-8") if path.exists() else ""
    entries = tomllib.loads(old)
    others = {key: each for key, each in entries.items() if key != name}
    assignment = re.compile(rf"\s*[\"']?{name}[\"']?\s*=")
    lines = [line for line in old.splitlines() if not assignment.match(line)]
    if value is not None:
        # For these types, TOML writes values as JSON does.
        lines.append(f"{name} = {json.dumps(value, ensure_ascii=False)}")
    text = "".join(f"{line}\n" for line in lines)
    if tomllib.loads(text) != others | ({} if value is None else {name: value}):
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
