"""`pxd start`: run a daemon until it is stopped.

The options are generated from the fields of `Settings`, each of which is annotated with an
`Option`. `pxd config` and `pxd service install` share them. The command line and the environment
override config.toml, which overrides the defaults.
"""

import difflib
import inspect
import os
import sys
import traceback
from collections.abc import Callable, Container, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, get_args, get_origin, get_type_hints

import msgspec
import typer

from pxd.cli.commands.node import welcome
from pxd.cli.detach import run_detached
from pxd.cli.find_daemon import data_dir_of_environment
from pxd.cli.options import PlainHelp, UsageError, fail, with_examples
from pxd.cluster.model_names import normalize_model_name
from pxd.cluster.model_settings import ModelSettings
from pxd.process import log_output, open_files, self_restart
from pxd.settings import (
    DEFAULT_HTTP,
    DEFAULT_LISTEN,
    DEMO_MODEL,
    GGUF,
    DataFiles,
    Option,
    Settings,
    StartupError,
    complete_endpoint,
    data_dir_option,
    default_name,
    ensure_usable_home,
    expand_home,
    parse_devices,
    parse_fast_paths,
)
from pxd.units import parse_layers
from pxd.views.status_types import Started

SINGLE_FILE = os.environ.get("PXD_FILE")
"""The path of the single-file executable, if pxd was started from one."""
_JOIN_ENV = "PXD_JOIN"
_COMMON_OPTIONS = {
    *("model", "join", "detach", "memory", "name", "devices", "keep_alive"),
    *("http", "listen", "announce", "data_dir", "log_level", "help", "help_all"),
}
"""The options that `--help` shows."""

HELP = with_examples(
    "Start a node on this machine. It runs in the foreground until Ctrl-C or `pxd stop`. A node "
    "remembers its cluster and rejoins it on later starts. `pxd config` saves options.",
    ("pxd start --detach", "run in the background"),
    ("pxd start --join TICKET", "join a cluster"),
    ("pxd start --memory 8GB", "use at most 8 GB"),
    ("pxd start --model qwen3:8b", "start with this model pinned"),
)

CRASHED = "the node has crashed; this is a bug in pxd"

_DETACH = inspect.Parameter(
    "detach",
    inspect.Parameter.KEYWORD_ONLY,
    default=False,
    annotation=Annotated[bool, typer.Option("--detach", "-d", help="Run in the background.")],
)


class ConfigOption(NamedTuple):
    """A field of `Settings`, with its type and its command-line option."""

    field: str
    kind: Any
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


_SHOWS_ALL = typer.Option(
    "--help-all", callback=_print_all_help, is_eager=True, help="Also show the advanced options."
)
HELP_ALL = _DETACH.replace(name="help_all", annotation=Annotated[bool, _SHOWS_ALL])


def _all_options() -> Iterator[ConfigOption]:
    """Take apart the `Annotated[kind, option]` of each field of `Settings`."""
    for field, hint in get_type_hints(Settings, include_extras=True).items():
        yield ConfigOption(field=field, kind=hint.__origin__, option=hint.__metadata__[0])


def parameters() -> Iterator[inspect.Parameter]:
    """Yield the Typer parameters of `pxd start`, one for each field of `Settings`."""
    fields = {field.name: field for field in msgspec.structs.fields(Settings)}
    for name, kind, option in _all_options():
        default = None if fields[name].required else fields[name].default
        typer_option = typer.Option(
            _flag(name, option),
            metavar=option.metavar,
            help=option.help + (f"  [default: {option.default}]" if option.default else ""),
            envvar=option.env,
            parser=partial(_parse_with_unit, _flag(name, option), option) if option.parse else None,
            show_default=default is not None and kind is not bool and not option.default,
        )
        yield inspect.Parameter(
            name,
            inspect.Parameter.KEYWORD_ONLY,
            default=default,
            annotation=Annotated[kind | None if fields[name].required else kind, typer_option],
        )


def _parse_with_unit(flag: str, option: Option, value: object) -> object:
    """Parse text such as 8GB if the option has a unit, or return `value`. Raises `UsageError`."""
    return (
        _parse_option(flag, option.parse, value)
        if option.parse and isinstance(value, str)
        else value
    )


def config_options() -> dict[str, ConfigOption]:
    """Return the options that `pxd config` can save, by their flag without the dashes."""
    options = {}
    for entry in _all_options():
        # config.toml is inside the data directory, and a node remembers its cluster and models.
        if entry.field in ("data_dir", "join", "model"):
            continue
        flag = _flag(entry.field, entry.option).split("/")[0]
        options[flag.removeprefix("--")] = entry
    return options


def config_option(name: str) -> ConfigOption:
    """Look up an option that `pxd config` can save. Raises `UsageError` for an unknown name."""
    known = config_options()
    if name == "model":
        raise UsageError("the model is not a saved option; use `pxd pin MODEL`")
    if name not in known:
        if name.replace("-", "_") in ModelSettings.__struct_fields__:
            raise UsageError(f"{name} is a setting of each model; use `pxd set MODEL --{name}`")
        [closest] = difflib.get_close_matches(name, known, n=1, cutoff=0.0)
        raise UsageError(f"unknown option {name!r}; did you mean {closest!r}?")
    return known[name]


def parse_config_value(name: str, value: object, *, typed: bool = True) -> tuple[str, Any]:
    """Return the `Settings` field of the option `name`, and its converted value.

    A `typed` value comes from TOML. Any other is text from the command line. Raises `UsageError`.
    """
    field, kind, option = config_option(name)
    value = _parse_with_unit(name, option, value)
    try:
        converted = msgspec.convert(value, kind, strict=typed)
    except msgspec.ValidationError:
        converted = None
    if converted is None:
        raise UsageError(f"{name}: {value!r} is not {_describe_type(kind)}")
    return field, converted


def _describe_type(kind: Any) -> str:
    if get_origin(kind) is Literal:
        return " or ".join(get_args(kind))
    names = {bool: "true or false", int: "a whole number", float: "a number", str: "text"}
    return next(names[member] for member in (kind, *get_args(kind)) if member in names)


def read_config(data_dir: Path) -> dict[str, Any]:
    """Return the options in config.toml, by field of `Settings`. Raises `UsageError`."""
    path = DataFiles(data_dir).config
    # Imported here, so that other commands start faster.
    import tomllib

    try:
        saved = tomllib.loads(path.read_text("utf-8"))
        return dict(parse_config_value(name, value) for name, value in saved.items())
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, UsageError) as error:
        raise UsageError(f"{path}: {error}") from error


def _flag(name: str, option: Option) -> str:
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


def resolve_model(value: str) -> str:
    """Make the path of a directory or a GGUF file absolute; leave other names as they are. A
    directory may hold a GGUF file instead of a model in Hugging Face's layout.

    Raises ValueError if the value clearly means a path and there is no model.
    """
    if value == DEMO_MODEL:
        return value
    path = expand_home(Path(value))
    if value and path.is_dir():
        from pxd.models.gguf.file_names import is_model_file

        files = sorted(file for file in path.glob(f"*{GGUF}") if is_model_file(file))
        if files and not (path / "config.json").is_file():
            if len(files) > 1:
                names = ", ".join(file.name for file in files[:8])
                raise ValueError(f"{value!r} contains several models; choose one: {names}")
            # Do not resolve it: in the hub's cache, it is a link to a file named by its hash.
            return str(files[0].absolute())
        return str(path.resolve())
    if value.endswith(GGUF) and path.is_file():
        return str(path.absolute())
    is_file = value.endswith(GGUF) and ":" not in normalize_model_name(value)
    if not value or value.startswith((".", "~", "/")) or is_file:
        raise ValueError(f"no such directory or GGUF file: {value!r}")
    return value


def _absolute_path(value: str) -> str:
    return str(expand_home(Path(value)).absolute())


def build_settings(**options: Any) -> Settings:
    """Build settings from the given options. Raises `UsageError`."""
    from pxd.identity import Ticket
    from pxd.p2p.address.announced import parse_announced
    from pxd.p2p.address.link_ends import parse_trusted_links

    for name, _, option in _all_options():
        _parse_option(_flag(name, option), partial(_check_range, option), options.get(name))
    for name, default in (("http", DEFAULT_HTTP), ("listen", DEFAULT_LISTEN)):
        complete = partial(complete_endpoint, default=default)
        options[name] = _parse_option(f"--{name}", complete, options.get(name))
    _parse_option("--join", Ticket.parse, options.get("join"))
    if options.get("tls_key") and not options.get("tls_cert"):
        raise UsageError("--tls-key needs --tls-cert")
    options |= {
        "data_dir": expand_home(options.get("data_dir") or data_dir_of_environment()).absolute(),
        "name": _parse_option("--name", _parse_node_name, options.get("name")) or default_name(),
        "model": _parse_option("--model", resolve_model, options.get("model")),
        "tls_cert": _parse_option("--tls-cert", _absolute_path, options.get("tls_cert")),
        "tls_key": _parse_option("--tls-key", _absolute_path, options.get("tls_key")),
    }
    settings = Settings(**options)
    _parse_option("--layers", parse_layers, settings.layers)
    if settings.is_endpoint and settings.layers:
        raise UsageError("--layers cannot be used with --memory 0")
    if settings.is_endpoint and settings.max_requests:
        raise UsageError(
            "--max-requests cannot be used with --memory 0; to limit a client, use `pxd key "
            "create NAME --parallel N`"
        )
    _parse_option("--announce", parse_announced, settings.announce)
    _parse_option("--trusted-link", parse_trusted_links, settings.trusted_link)
    _parse_option("--devices", parse_devices, settings.devices)
    _parse_option("--disable", parse_fast_paths, settings.disable)
    if settings.is_endpoint and settings.tensor_parallel > 1:
        raise UsageError("--tp cannot be used with --memory 0")
    return settings


def explicit_options(context: typer.Context, options: Iterable[str]) -> set[str]:
    """Return the options that were set on the command line or in the environment."""
    sources = {name: context.get_parameter_source(name) for name in options}
    return {name for name, source in sources.items() if source and source.name != "DEFAULT"}


def command_line(settings: Settings, explicit: Container[str] = ()) -> list[str]:
    """Return the command that starts a node with these settings. Pass the ticket in PXD_JOIN.

    Options in `explicit` are included even at their defaults, so that they override config.toml.
    """
    fields = {field.name: field for field in msgspec.structs.fields(Settings)}
    defaults: dict[str, object] = {"join": settings.join, "name": default_name()}
    if not data_dir_option(settings.data_dir):
        defaults["data_dir"] = settings.data_dir
    # Both paths stay valid after an update.
    command = [SINGLE_FILE or str(Path(sys.executable).with_name("pxd")), "start"]
    for name, kind, option in _all_options():
        value = getattr(settings, name)
        flag, _, negated_flag = _flag(name, option).partition("/")
        is_default = value == defaults.get(name, fields[name].default)
        if name == "join" or value is None or (is_default and name not in explicit):
            continue
        if kind is bool:
            command.append(flag if value else negated_flag)
        else:
            command.append(f"{flag}={value}")
    return command


def start(context: typer.Context, *, detach: bool, **options: Any) -> None:
    del options["help_all"]
    restart_purpose = os.environ.pop(self_restart.RESTART_MODE_VAR, None)
    if restart_purpose:
        # The cluster remembers its models, and people may have chosen others since.
        options["model"] = None
    explicit = explicit_options(context, options)
    saved = read_config(expand_home(options["data_dir"] or data_dir_of_environment()))
    settings = build_settings(**options | {name: saved[name] for name in saved.keys() - explicit})
    if restart_purpose == self_restart.DRY_RUN:
        overridden = {name for name in explicit & saved.keys() if options[name] != saved[name]}
        _check_restart(settings, overridden)
        return
    if settings.join:
        hide(settings.join)
    if detach:
        run_detached(settings, [part for part in sys.orig_argv if part not in ("--detach", "-d")])
    else:
        _run(settings)


CONTEXT = inspect.Parameter(
    "context", inspect.Parameter.POSITIONAL_OR_KEYWORD, annotation=typer.Context
)
# Typer reads the options from the signature.
start.__signature__ = inspect.Signature(  # type: ignore[attr-defined]
    [CONTEXT, _DETACH, *parameters(), HELP_ALL]
)


def _check_restart(settings: Settings, overridden: Container[str]) -> None:
    """Fail if a node could not start, and print the saved options that it would not use."""
    from pxd import node, startup  # noqa: F401 - an update may have broken them

    try:
        startup.load_tls_context(settings)
    except StartupError as error:
        fail(str(error))
    print(*(name for name, entry in config_options().items() if entry.field in overridden))


def _print_welcome(settings: Settings, started: Started) -> None:
    stop_hint = "Press Ctrl-C to stop, or twice to stop without waiting for other nodes."
    welcome.welcome(settings, started, stop_hint)


def hide(ticket: str) -> None:
    """Restart this process if the ticket is on its command line, which every user of the machine
    can read. The environment, which is private, carries it instead."""
    arguments = [sys.executable]
    for argument in sys.orig_argv[1:]:
        if argument == ticket and arguments[-1] == "--join":
            del arguments[-1]
        elif argument != f"--join={ticket}":
            arguments.append(argument)
    if len(arguments) < len(sys.orig_argv):
        os.execve(sys.executable, arguments, {**os.environ, _JOIN_ENV: ticket})


def _first_cause(error: BaseException) -> str:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return " ".join(f"{type(error).__name__}: {error}".split())


def _run(settings: Settings) -> None:
    # Executors inherit the environment, and do not need the ticket.
    os.environ.pop(_JOIN_ENV, None)
    ensure_usable_home(settings.data_dir)
    open_files.raise_limit()
    log_output.set_up(settings.log_level)
    import trio

    from pxd import run_daemon
    from pxd.identity import IdentityError

    try:
        should_restart = trio.run(
            partial(run_daemon.run, settings, started=partial(_print_welcome, settings))
        )
        if should_restart:
            from pxd.p2p.address.address_book import has_saved_peers

            # Once it has joined, it remembers the cluster, which may have another key by now.
            has_joined = has_saved_peers(settings.files.peers)
            self_restart.replace_process(None if has_joined else settings.join)
    except (IdentityError, StartupError) as error:
        log_output.log_fatal(f"the node cannot start: {error}")
        fail(str(error))
    except Exception as error:  # noqa: BLE001 - it is printed, and the process ends
        log_output.log_fatal(CRASHED, error)
        traceback.print_exception(error)
        # `pxd start --detach` shows the last line, and that of a group's trace is only dashes.
        fail(f"{CRASHED}: {_first_cause(error)}")
