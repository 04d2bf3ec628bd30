"""`pxd create` and `pxd cp`: give a model a name with its own defaults for requests."""

import os
import shlex
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from pxd.api_types.operations import CreatedVariant, VariantDefinition
from pxd.cli import progress
from pxd.cli.autostart import start_if_needed
from pxd.cli.commands.cluster.access import format_confirmations
from pxd.cli.commands.models.options import absolutize_if_path, resolve_model_source
from pxd.cli.commands.models.pull import call_with_progress, wait_for_pull
from pxd.cli.http_client import Client
from pxd.cli.options import DataDir, Json, Node, UsageError, build_help, print_result
from pxd.cluster.model_names import normalize_model_name
from pxd.models.modelfile_syntax import MAX_MODELFILE_BYTES, parse_modelfile
from pxd.settings import DEMO_MODEL, GGUF, expand_home
from pxd.text import decode_user_text
from pxd.views.formats import sanitize
from pxd.views.messages import sanitize_message

CREATE_HELP = build_help(
    "Create a variant from a Modelfile, or replace it: a name with its own system prompt, messages "
    "and sampling. The model in FROM is pulled if needed, and a file is copied.",
    ("pxd create reviewer", "read ./Modelfile"),
    ("pxd create reviewer -f reviewer.txt", ""),
    ("pxd show reviewer --modelfile", "print it again"),
)
COPY_HELP = build_help(
    "Create a variant of a model, or copy a variant. No files are copied.",
    ("pxd cp qwen3:8b reviewer", ""),
    ('pxd set reviewer --system "Review this code."', "then change only the copy"),
)


def create(
    name: Annotated[str, typer.Argument(metavar="NAME", help="The variant's name.")],
    file: Annotated[
        Path, typer.Option("--file", "-f", metavar="FILE", help="The Modelfile.")
    ] = Path("Modelfile"),
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    definition = _read_modelfile(expand_home(file))
    client = start_if_needed(node, data_dir).for_managing()
    _create(client, name, definition, may_pull=True, as_json=as_json)


def copy(
    source: Annotated[str, typer.Argument(metavar="MODEL", help="A name from `pxd list`.")],
    name: Annotated[str, typer.Argument(metavar="NAME", help="The new variant's name.")],
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    definition = VariantDefinition(base=absolutize_if_path(source))
    client = start_if_needed(node, data_dir).for_managing()
    _create(client, name, definition, may_pull=False, as_json=as_json)


def _create(
    client: Client, name: str, definition: VariantDefinition, *, may_pull: bool, as_json: bool
) -> None:
    body = {"name": name, "definition": definition, "may_pull": may_pull}
    with progress.exit_on_ctrl_c("it is still created if it is valid; see `pxd list`"):
        created = call_with_progress(
            client, "create", CreatedVariant, body, quiet=as_json, source=definition.base
        )
        for note in created.notes:
            typer.echo(sanitize_message(note), err=True)
        if created.is_fetching:
            wait_for_pull(client, created.model, quiet=as_json)
    name = sanitize(created.name)
    base = "" if created.model == created.name else f", a variant of {sanitize(created.model)}"
    text = f"Created {name}{base}."
    text = f"{text} {format_confirmations(created.confirmations)}".strip()
    print_result(created, f"{text}\nUse it: `pxd run {shlex.quote(name)}`", as_json=as_json)


def _read_modelfile(path: Path) -> VariantDefinition:
    """Read and check a Modelfile, so that a mistake in it starts no node. Raises `UsageError`."""
    try:
        with path.open("rb") as file:
            data = file.read(MAX_MODELFILE_BYTES + 1)
        if len(data) > MAX_MODELFILE_BYTES:
            raise ValueError(f"it has over {MAX_MODELFILE_BYTES >> 20} MiB, so it is no Modelfile")
        text, guessed_encoding = decode_user_text(data)
        if guessed_encoding:
            raise ValueError("it is not valid Unicode; save it as UTF-8")
        definition = parse_modelfile(text if "\n" in text else text.replace("\r", "\n"))
        return msgspec.structs.replace(definition, base=_resolve_base(definition.base, path.parent))
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror}; name a file with -f") from error
    except ValueError as error:
        raise UsageError(f"{path}: {error}") from error


def _resolve_base(base: str, directory: Path) -> str:
    """Return the source in FROM. As in Ollama, a path is relative to the Modelfile."""
    path = directory.absolute() / expand_home(Path(base))
    names_file = base.endswith(GGUF) and ":" not in normalize_model_name(base)
    is_model_directory = base != DEMO_MODEL and os.path.isfile(path / "config.json")
    if base.startswith((".", "~", "/")) or names_file or is_model_directory:
        return resolve_model_source(os.path.normpath(path))
    return normalize_model_name(base)
