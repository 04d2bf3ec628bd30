"""`pxd config`: show and save default options for `pxd start`."""

import json
import sys
from typing import Annotated

import msgspec
import typer
from rich.console import Console

from pxd.cli.commands.node.config_file import (
    RETIRED_OPTIONS,
    find_config_option,
    list_config_options,
    read_config,
    save_option,
    write_option,
)
from pxd.cli.commands.node.start_options import HIDDEN_OPTIONS, ConfigOption
from pxd.cli.find_daemon import local_data_dir
from pxd.cli.options import DataDir, Json, UsageError, build_help, print_json
from pxd.cli.output import show
from pxd.settings import SERVICE_DATA_DIR, Option, Settings, absolute_path, data_dir_option
from pxd.units import parse_size
from pxd.views.formats import GIB, format_size, sanitize
from pxd.views.tables import GREY, PIPE_WIDTH, Column, build_table

HELP = build_help(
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
    node: Annotated[str | None, typer.Option(hidden=True)] = None,
) -> None:
    if node is not None:
        raise UsageError("no API key may run `pxd config`; run it on that machine, without --node")
    root = absolute_path(local_data_dir(data_dir))
    saved = read_config(root)
    if name is not None:
        name = name.removeprefix("--")
        if unset and name in RETIRED_OPTIONS:
            write_option(root, name, None)
            if as_json:
                print_json({})
            return
        find_config_option(name)  # Raises for an unknown name.
        if unset and value is not None:
            raise UsageError("use either a value or --unset")
        if unset or value is not None:
            save_option(root, name, value)
            saved = read_config(root)
    elif unset:
        raise UsageError("--unset needs the name of an option")
    options = list_config_options()
    if name is not None:
        options = {name: options[name]}
    else:
        hidden = HIDDEN_OPTIONS - saved.keys()
        options = {key: entry for key, entry in options.items() if entry.field not in hidden}
    if as_json:
        print_json(
            {key: saved[entry.field] for key, entry in options.items() if entry.field in saved}
        )
        return
    _show_options(options, saved)
    if name == "memory" and value and not value[-1].isalpha():
        _warn_if_above_ram(saved["memory"])
    if value is not None or unset:
        dir_option = "" if root == SERVICE_DATA_DIR else data_dir_option(root)
        show("", f"Takes effect after `pxd start{dir_option}` or `pxd restart{dir_option}`.")
    elif name is None:
        show("", "`pxd start --help-all` describes them.")


def _warn_if_above_ram(gib: float) -> None:
    """Catch megabytes that were typed without a unit. It is no error, as GPUs count too."""
    from pxd.machine.hardware import memory_total

    if gib * GIB > memory_total():
        ram = format_size(memory_total())
        show("", f"Warning: a number without a unit means GiB. This machine has {ram} of RAM.")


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
        Column("value", [sanitize(value) for value in values], min_width=12),
        Column("from", origins),
        Column("", [entry.option.help for entry in options.values()], priority=1, style=GREY),
    )
    show(build_table(*columns, width=Console().width if sys.stdout.isatty() else PIPE_WIDTH))


def _format_gib(gib: float) -> str:
    """Use the unit in which a size is shortest, as the user has probably written it."""
    units = {"GiB": 1 << 30, "GB": 10**9, "MiB": 1 << 20, "MB": 10**6}
    amounts = {unit: f"{gib * units['GiB'] / size:g}" for unit, size in units.items()}
    unit = min(amounts, key=lambda unit: (len(amounts[unit]), "." in amounts[unit]))
    return f"{amounts[unit]} {unit}"


def _format_value(value: object, option: Option) -> str:
    if option.parse and isinstance(value, float):
        return _format_gib(value) if option.parse is parse_size else f"{value:g} s"
    if isinstance(value, str | None):
        return value or "-"
    return f"{value:g}" if isinstance(value, float) else json.dumps(value)
