"""Reads, validates and writes config.toml, which holds saved options for `pxd start`."""

import difflib
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

import msgspec

from pxd.cli.commands.node.data_format import check_format
from pxd.cli.commands.node.start_options import (
    ConfigOption,
    build_settings,
    get_flag,
    iter_setting_options,
    parse_with_unit,
)
from pxd.cli.commands.node.unusable_options import check_tp
from pxd.cli.options import CommandError, UsageError
from pxd.cluster.model_settings import ModelSettings
from pxd.identity import explain_foreign_files
from pxd.settings import (
    DataFiles,
    absolute_path,
    expand_home,
)
from pxd.text import decode_utf8
from pxd.views.messages import with_lines

_PATH_OPTIONS = ("models-dir", "tls-cert", "tls-key")

RETIRED_OPTIONS = frozenset(
    (
        "admission",
        "kv-tier",
        "log-format",
        "prefer",
        "request-timeout",
        "trusted-link",
        "vision",
        "wire-dtype",
    )
)
"""Earlier versions may have saved these, so they are ignored. Add each option that is removed."""


def list_config_options() -> dict[str, ConfigOption]:
    """Return the options that `pxd config` can save, by their flag without the dashes."""
    options = {}
    for entry in iter_setting_options():
        # config.toml is inside the data directory, and a node remembers its cluster and models.
        if entry.field in ("data_dir", "join", "model"):
            continue
        flag = get_flag(entry.field, entry.option).split("/")[0]
        options[flag.removeprefix("--")] = entry
    return options


def find_config_option(name: str) -> ConfigOption:
    """Look up an option that `pxd config` can save. Raises `UsageError` for an unknown name."""
    known = list_config_options()
    if name in RETIRED_OPTIONS:
        raise UsageError(f"pxd no longer has the option {name}")
    if name == "model":
        raise UsageError("the model is not a saved option; use `pxd pin MODEL`")
    if name not in known:
        if name.replace("-", "_") in ModelSettings.__struct_fields__:
            raise UsageError(f"{name} is a setting of each model; use `pxd set MODEL --{name}`")
        [closest] = difflib.get_close_matches(name, known, n=1, cutoff=0.0)
        raise UsageError(f"unknown option {name!r}; did you mean {closest!r}?")
    return known[name]


def parse_config_value(name: str, value: object, *, strict: bool = True) -> tuple[str, Any]:
    """Return the `Settings` field of the option `name`, and its converted value.

    Without `strict`, text such as "true" or "8" is converted too. Raises `UsageError`.
    """
    field, value_type, option = find_config_option(name)
    value = parse_with_unit(name, option, value)
    try:
        converted = msgspec.convert(value, value_type, strict=strict)
    except msgspec.ValidationError:
        converted = None
    if converted is None:
        raise UsageError(f"{name}: {value!r} is not {_describe_type(value_type)}")
    return field, converted


def _describe_type(value_type: Any) -> str:
    if get_origin(value_type) is Literal:
        return " or ".join(get_args(value_type))
    names = {bool: "true or false", int: "a whole number", float: "a number", str: "text"}
    return next(names[member] for member in (value_type, *get_args(value_type)) if member in names)


def read_config(data_dir: Path) -> dict[str, Any]:
    """Return the options in config.toml, by field of `Settings`. Raises `CommandError`.

    Every command that starts a node or changes its options begins here.
    """
    if foreign := explain_foreign_files(DataFiles(data_dir)):
        raise CommandError(foreign)
    check_format(data_dir)
    saved = _drop_retired(read_saved_values(data_dir))
    try:
        return dict(parse_config_value(name, value) for name, value in saved.items())
    except UsageError as error:
        remedy = "If a newer pxd has saved it, run `pxd update`"
        raise UsageError(with_lines(f"{DataFiles(data_dir).config}: {error}", remedy)) from error


def _drop_retired(saved: dict[str, object]) -> dict[str, object]:
    current = {name: value for name, value in saved.items() if name not in RETIRED_OPTIONS}
    if current.get("speculate") == "auto":  # It has become the default.
        del current["speculate"]
    if "kv-tier" in saved:
        current.setdefault("kv-offload", saved["kv-tier"])
    return current


def drop_retired_arguments(arguments: Sequence[str]) -> list[str]:
    """Do the same for the options that `pxd service install` has saved, each as --name=value."""
    kept = []
    for argument in arguments:
        name, _, value = argument.removeprefix("--").partition("=")
        if name == "kv-tier":
            kept.append(f"--kv-offload={value}")
        elif not argument.startswith("--") or _drop_retired({name.removeprefix("no-"): value}):
            kept.append(argument)
    return kept


def read_saved_values(data_dir: Path) -> dict[str, object]:
    """Return the values in config.toml, without validating them. Raises `UsageError`.

    A relative path is relative to that file, wherever the command runs.
    """
    path = DataFiles(data_dir).config
    # Imported here, so that other commands start faster.
    import tomllib

    try:
        values = tomllib.loads(decode_utf8(path.read_bytes()))
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        raise UsageError(f"{path}: {error}") from error
    for name in _PATH_OPTIONS:
        if isinstance(value := values.get(name), str) and value:
            values[name] = str(absolute_path(data_dir) / expand_home(Path(value)))
    return values


def validate_option(data_dir: Path, name: str, text: str | None) -> object:
    """Validate an option, and return the value to write to config.toml; None if `text` is None.

    Raises `UsageError` if `pxd start` would reject it in combination with the saved options.
    """
    entry = find_config_option(name)
    saved = read_config(data_dir)
    saved.pop(entry.field, None)
    if text is not None:
        field, value = parse_config_value(name, text, strict=False)
        saved[field] = value
    # This makes paths absolute and completes addresses.
    normalized = getattr(build_settings(**saved, data_dir=data_dir), entry.field)
    if text is None:
        return None
    if entry.field == "models_dir":
        _check_models_dir(Path(normalized))
    if entry.option.parse and text[-1].isalpha():
        return text  # A number with a unit stays as it was typed.
    return normalized


def _check_models_dir(directory: Path) -> None:
    from pxd.models.errors import ModelError
    from pxd.store.disk.mount import check_file_system

    try:
        check_file_system(directory if os.path.isdir(directory) else directory.parent)
    except ModelError as error:
        raise UsageError(str(error)) from error


def save_option(data_dir: Path, name: str, text: str | None) -> None:
    """Save an option for later starts, or unset it with None. Raises `CommandError`."""
    value = validate_option(data_dir, name, text)
    if name == "tp" and value is not None:
        options = read_config(data_dir) | {"tensor_parallel": value}
        check_tp(build_settings(**options, data_dir=data_dir))
    write_option(data_dir, name, value)
    if name == "kv-offload":
        write_option(data_dir, "kv-tier", None)  # Its earlier name would apply once it is unset.


def write_option(data_dir: Path, name: str, value: object) -> None:
    """Set one option, or remove it with None. Comments stay. Raises `CommandError`."""
    import tomlkit

    from pxd.atomic_write import write_atomically

    path = DataFiles(data_dir).config
    document = tomlkit.parse(decode_utf8(path.read_bytes()) if path.exists() else "")
    if document.get(name) == value:
        return
    if value is None:
        del document[name]
    else:
        document[name] = value
    text = tomlkit.dumps(document)
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        # It may be a link to a user's dotfiles. Root must not follow one of the service's user.
        write_atomically(path.resolve() if os.getuid() else path, text.encode())
        if os.getuid() == 0:
            # The machine's service runs as another user, who owns the directory.
            owner = path.parent.stat()
            os.chown(path, owner.st_uid, owner.st_gid)
    except OSError as error:
        raise CommandError(f"cannot write {path}: {error.strerror or error}") from error
