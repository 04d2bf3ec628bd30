"""Converts between `Settings` and the command-line options of `pxd start`.

Each field of `Settings` is annotated with an `Option`, from which its Typer option is generated.
`pxd service install` and `pxd config` use the same options.
"""

import inspect
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Annotated, Any, NamedTuple, get_type_hints

import msgspec
import typer

from pxd.cli.commands.models.options import resolve_model_path
from pxd.cli.find_daemon import configured_data_dir
from pxd.cli.options import PlainHelp, UsageError
from pxd.settings import (
    DEFAULT_HTTP,
    DEFAULT_LISTEN,
    Option,
    Settings,
    absolute_path,
    complete_endpoint,
    data_dir_option,
    default_name,
    parse_devices,
    parse_fast_paths,
)
from pxd.units import parse_layers

SINGLE_FILE = os.environ.get("PXD_FILE")
"""The path of the single-file executable, if pxd was started from one."""


_COMMON_OPTIONS = {
    "model", "join", "detach", "memory", "name", "devices", "keep_alive",
    "http", "listen", "announce", "data_dir", "log_level", "help", "help_all",
}  # fmt: skip
"""The options that `--help` shows."""
HIDDEN_OPTIONS = {"priority", "max_layers"}
"""Options for tests. Only `--help-all` lists them, and they may change."""
PATH_OPTIONS = ("data_dir", "models_dir", "tls_cert", "tls_key")


CONTEXT_PARAMETER = inspect.Parameter(
    "context", inspect.Parameter.POSITIONAL_OR_KEYWORD, annotation=typer.Context
)


class ConfigOption(NamedTuple):
    """A field of `Settings`, with its type and its command-line option."""

    field: str
    value_type: Any
    option: Option


class BriefHelp(PlainHelp):
    """A command whose `--help` shows the common options, and `--help-all` the others too."""

    def section_of(self, ctx: Any, option: str | None) -> str:
        if option in _COMMON_OPTIONS:
            return "Options"
        return "Advanced options" if "help_all" in ctx.meta else ""


def _print_all_help(context: typer.Context, wanted: bool) -> None:
    if wanted:
        context.meta["help_all"] = True
        print(context.get_help())
        raise typer.Exit


_HELP_ALL_OPTION = typer.Option(
    "--help-all", callback=_print_all_help, is_eager=True, help="Also show the advanced options."
)
HELP_ALL_PARAMETER = inspect.Parameter(
    "help_all",
    inspect.Parameter.KEYWORD_ONLY,
    default=False,
    annotation=Annotated[bool, _HELP_ALL_OPTION],
)


def iter_setting_options() -> Iterator[ConfigOption]:
    """Yield each field of `Settings`. They are declared as `Annotated[type, Option(...)]`."""
    for field, hint in get_type_hints(Settings, include_extras=True).items():
        yield ConfigOption(field=field, value_type=hint.__origin__, option=hint.__metadata__[0])


def build_typer_parameters() -> Iterator[inspect.Parameter]:
    """Yield the Typer parameters of `pxd start`, one for each field of `Settings`."""
    fields = {field.name: field for field in msgspec.structs.fields(Settings)}
    for name, value_type, option in iter_setting_options():
        # A field without a default is still optional here: `build_settings` computes its value.
        default = None if fields[name].required else fields[name].default
        # `option.default` describes the default in words, and replaces Typer's own note.
        typer_option = typer.Option(
            get_flag(name, option),
            metavar=option.metavar,
            help=option.help + (f"  [default: {option.default}]" if option.default else ""),
            envvar=option.env,
            parser=partial(parse_with_unit, get_flag(name, option), option)
            if option.parse
            else None,
            show_default=default is not None and value_type is not bool and not option.default,
        )
        yield inspect.Parameter(
            name,
            inspect.Parameter.KEYWORD_ONLY,
            default=default,
            annotation=Annotated[
                value_type | None if fields[name].required else value_type, typer_option
            ],
        )


def parse_with_unit(flag: str, option: Option, value: object) -> object:
    """Parse text such as 8GB if the option has a unit, or return `value`. Raises `UsageError`."""
    if option.parse and isinstance(value, str):
        return _parse_option(flag, option.parse, value)
    return value


def get_flag(name: str, option: Option) -> str:
    return option.flag or f"--{name.replace('_', '-')}"


def _parse_option(flag: str, read: Callable[[Any], Any], value: Any) -> Any:
    """Convert an option's value with `read`; None if it is not given. Raises `UsageError`."""
    from pxd.identity import IdentityError

    try:
        return None if value is None else read(value)
    except (ValueError, IdentityError) as error:
        raise UsageError(f"{flag}: {error}") from error


def _check_range(option: Option, value: float) -> None:
    if option.min is None or option.max is None:
        return
    if not option.min <= value <= option.max:
        raise ValueError(f"{value:g} is not between {option.min:g} and {option.max:g}")


def _parse_node_name(value: str) -> str:
    name = value.strip()
    if not 0 < len(name) <= 64 or not name.isprintable():
        raise ValueError("must be 1 to 64 printable characters")
    return name


def _absolute_path(value: str) -> str:
    return str(absolute_path(Path(value)))


def build_settings(**options: Any) -> Settings:
    """Build settings from the given options. Raises `UsageError`."""
    from pxd.identity import Ticket

    for name, _, option in iter_setting_options():
        _parse_option(get_flag(name, option), partial(_check_range, option), options.get(name))
    for name, default in (("http", DEFAULT_HTTP), ("listen", DEFAULT_LISTEN)):
        complete = partial(complete_endpoint, default=default)
        options[name] = _parse_option(f"--{name}", complete, options.get(name))
    _parse_option("--join", Ticket.parse, options.get("join"))  # Only validates it.
    if options.get("tls_key") and not options.get("tls_cert"):
        raise UsageError("--tls-key needs --tls-cert")
    options |= {
        "data_dir": absolute_path(options.get("data_dir") or configured_data_dir()),
        "name": _parse_option("--name", _parse_node_name, options.get("name")) or default_name(),
        "model": _parse_option("--model", resolve_model_path, options.get("model")),
        "models_dir": _parse_option("--models-dir", _absolute_path, options.get("models_dir")),
        "tls_cert": _parse_option("--tls-cert", _absolute_path, options.get("tls_cert")),
        "tls_key": _parse_option("--tls-key", _absolute_path, options.get("tls_key")),
    }
    settings = Settings(**options)
    _validate_settings(settings)
    return settings


def _validate_settings(settings: Settings) -> None:
    """Check the options that stay text until the node starts, and conflicts between options."""
    from pxd.p2p.address.announced import parse_announced

    _parse_option("--layers", parse_layers, settings.layers)
    if settings.is_endpoint and settings.layers:
        raise UsageError("--layers cannot be used with --memory 0")
    if settings.is_endpoint and settings.max_requests:
        raise UsageError(
            "--max-requests cannot be used with --memory 0; to limit a client, use `pxd key "
            "create NAME --parallel N`"
        )
    _parse_option("--announce", parse_announced, settings.announce)
    _parse_option("--devices", parse_devices, settings.devices)
    _parse_option("--disable", parse_fast_paths, settings.disable)


def find_explicit_options(context: typer.Context, options: Iterable[str]) -> set[str]:
    """Return the options that were set on the command line or in the environment."""
    sources = {name: context.get_parameter_source(name) for name in options}
    return {name for name, source in sources.items() if source and source.name != "DEFAULT"}


def build_start_command(data_dir: Path) -> list[str]:
    """Return the command that starts a node with its saved options. Pass a ticket in PXD_JOIN."""
    # These paths stay valid after an update.
    program = SINGLE_FILE or str(Path(sys.executable).with_name("pxd"))
    # `pip install --user` puts no script beside Python.
    has_program = SINGLE_FILE or os.path.exists(program)
    launcher = [program] if has_program else [sys.executable, "-P", "-m", "pxd"]
    command = [*launcher, "start"]
    return [*command, f"--data-dir={data_dir}"] if data_dir_option(data_dir) else command
