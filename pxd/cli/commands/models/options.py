"""Defines and checks the arguments about models that several commands share."""

import re
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from pxd.bounds import MAX_CONTEXT
from pxd.cli.options import UsageError
from pxd.cluster.model_names import join_adapter, normalize_model_name
from pxd.cluster.model_settings import MIN_CONTEXT
from pxd.machine.path_access import explain_unreadable
from pxd.settings import DEMO_MODEL, GGUF, absolute_path, expand_home

Model = Annotated[
    str,
    typer.Argument(
        metavar="MODEL",
        help="A name from `pxd search` or `pxd list`, a Hugging Face id (OWNER/REPO, or "
        "OWNER/REPO:Q4_K_M for GGUF), a GGUF file or a directory.",
    ),
]
KnownModel = Annotated[str, typer.Argument(metavar="MODEL", help="A name from `pxd list`.")]
Context = Annotated[
    str | None,
    typer.Option(
        metavar="TOKENS|auto", help="Context length, such as 32k. auto chooses by the free memory."
    ),
]
WithVision = Annotated[
    bool | None,
    typer.Option(
        "--vision/--no-vision",
        help="Always load the vision encoder, or skip it to save memory. By default it is loaded "
        "if it fits.",
        show_default=False,
    ),
]


def resolve_model_path(value: str) -> str:
    """Make the path of a directory or a GGUF file absolute; leave other names as they are. A
    directory may hold a GGUF file instead of a model in Hugging Face's layout.

    Raises ValueError if the value clearly means a path and there is no model.
    """
    if value == DEMO_MODEL:
        return value
    path = expand_home(Path(value))
    if value and path.is_dir():
        from pxd.store.importers.file_names import is_model_file

        files = sorted(file for file in path.glob(f"*{GGUF}") if is_model_file(file))
        if files and not (path / "config.json").is_file():
            if len(files) > 1:
                names = ", ".join(file.name for file in files[:8])
                raise ValueError(f"{value!r} contains several models; choose one: {names}")
            # Do not resolve it: in the hub's cache, it is a link to a file named by its hash.
            return str(absolute_path(files[0]))
        return str(path.resolve())
    if value.endswith(GGUF) and path.is_file():
        return str(absolute_path(path))
    # With a colon, as in OWNER/REPO:FILE.gguf, it is a file on the hub.
    names_local_file = value.endswith(GGUF) and ":" not in normalize_model_name(value)
    if not value or value.startswith((".", "~", "/")) or names_local_file:
        if path.is_file():
            raise ValueError(f"{value!r} is neither a directory nor a file that ends in {GGUF}")
        raise ValueError(explain_unreadable(path) or f"no such directory or GGUF file: {value!r}")
    return value


def resolve_model_source(name: str, adapter: str | None = None) -> str:
    """Return a model's source with absolute paths. Raises `UsageError` if a path is missing."""
    try:
        model = resolve_model_path(name)
        # Ollama's users write hf.co/OWNER/NAME:latest.
        model = model if model.startswith("/") else normalize_model_name(model)
        if adapter:
            adapter = resolve_model_path(adapter)
    except ValueError as error:
        raise UsageError(str(error)) from error
    if adapter and "/" not in adapter:
        raise UsageError(f"--adapter: {adapter!r} is neither a directory nor a Hugging Face id")
    return join_adapter(model, adapter) if adapter else model


def absolutize_if_path(name: str) -> str:
    """Make `name` absolute if it is the path of an existing model. Otherwise return it as is."""
    if name.startswith(".") or "/" in name:
        with suppress(ValueError):
            return resolve_model_path(name)
    return name


def parse_context_option(context: str) -> int:
    """Parse `--context` into tokens; 0 for `auto`. Raises `UsageError`."""
    if context == "auto":
        return 0
    match = re.fullmatch(r"([0-9]{1,9})(k?)", context.lower())
    tokens = 0
    if match:
        digits, suffix = match.groups()
        tokens = int(digits) * 1024 if suffix else int(digits)
    if not MIN_CONTEXT <= tokens <= MAX_CONTEXT:
        raise UsageError(
            f"--context must be auto or {MIN_CONTEXT} to {MAX_CONTEXT} tokens, such as 32768 or "
            f"32k, not {context!r}"
        )
    return tokens
