"""`pxd list` and `pxd ps`: the models on the machines' disks, and those in memory."""

import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Group, RenderableType
from rich.padding import Padding
from rich.text import Text

from pxd.api_types.status import ClusterStatus, ModelView
from pxd.api_types.stored import LocalModelView
from pxd.cli.autostart import start_if_needed
from pxd.cli.commands.node.config_file import read_config
from pxd.cli.detach import wait_for_starting_node
from pxd.cli.find_daemon import NotRunning, find_daemon, local_data_dir
from pxd.cli.http_client import Client
from pxd.cli.options import (
    DataDir,
    Json,
    Node,
    UsageError,
    build_help,
    fail,
    print_json,
    print_wrapped,
)
from pxd.cli.output import screen_width, show
from pxd.settings import DataFiles
from pxd.views.chat_models import list_vision_models
from pxd.views.formats import format_list, sanitize
from pxd.views.messages import sanitize_message
from pxd.views.stored import (
    ListedModel,
    collect_models,
    describe_downloads,
    disk_notes,
    format_copy,
    format_disk_size,
    format_free_disk,
    machine_names,
    online_nodes,
    stored_bytes_on,
)
from pxd.views.tables import Column, build_table

LIST_HELP = build_help(
    "List the models on all machines, with their state and disk usage, and those that Ollama, "
    "LM Studio, llama.cpp or Hugging Face tools keep on this machine. Files "
    "used in place belong to you or another program, and pxd never deletes them.",
    ("pxd list", ""),
)
PS_HELP = build_help(
    "List the loaded models, which machines they run on, and when they will be unloaded.",
    ("pxd ps", ""),
)


def list_models(
    name_filter: Annotated[
        str, typer.Argument(metavar="NAME", help="List only models with this in their name.")
    ] = "",
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    if name_filter and as_json:
        raise UsageError("NAME cannot be used with --json")
    try:
        find_daemon(node, data_dir)
    except NotRunning as error:
        root = local_data_dir(data_dir)
        # A node that started now would load them.
        if _has_pinned_models(root) and not wait_for_starting_node(root):
            _list_own_disk(root, name_filter, as_json=as_json)
            typer.echo(f"Other machines are not listed, as {error}.", err=True)
            return
    client = start_if_needed(node, data_dir)
    status = client.status()
    local_models = []
    # Only the node's owner may see what else is on its disk.
    if find_daemon(node, data_dir).token:
        local_models = client.control("models/local", list[LocalModelView], no_timeout=True)
    if as_json:
        print_json(
            {
                "models": status.models,
                "stored": status.stored,
                "local": local_models,
                "downloads": status.downloads,
                "aliases": status.aliases,
                "variants": status.variants,
                "added": status.added,
                "files": {member.name: member.files for member in status.nodes if member.files},
                "free_disk": {member.name: member.free_disk for member in status.nodes},
                "names": {member.id: member.name for member in status.nodes},
            }
        )
        return
    models = [
        model for model in collect_models(status) if name_filter.lower() in model.name.lower()
    ]
    variants = [name for name in status.variants if name_filter.lower() in name.lower()]
    local_models = [model for model in local_models if name_filter.lower() in model.name.lower()]
    # What only apps have used follows Ollama by itself.
    edited = [
        model.name for model in local_models if model.is_edited and model.name not in status.private
    ]
    local_models = [model for model in local_models if not model.is_edited]
    if models:
        _show_models(status, models)
    if variants:
        _show_variants({name: status.variants[name] for name in variants})
    if local_models:
        _show_local_models(local_models)
    if not (models or variants or local_models):
        print("No models found. `pxd search` recommends some.")
    _show_machines(status)
    _show_notes(status, models, edited)


def _has_pinned_models(root: Path) -> bool:
    from pxd.admin.operations.access_files import read_model_settings
    from pxd.identity import IdentityError

    try:
        return bool(read_model_settings(DataFiles(root).model_settings).choice.names)
    except IdentityError as error:
        fail(str(error))


def _list_own_disk(root: Path, name_filter: str, *, as_json: bool) -> None:
    """List the models in the store of a stopped node."""
    from pxd.admin.operations.access_files import read_model_settings
    from pxd.store.disk.disk import Disk
    from pxd.store.disk.space import used_bytes

    disk = Disk(DataFiles(root, read_config(root).get("models_dir")).store)
    disk.load()
    table = read_model_settings(DataFiles(root).model_settings)
    paths: dict[str, set[Path]] = {}
    for revision, copy in disk.copies.items():
        # Several names may have these files, and the copy notes only one.
        sharing = [entry.name for entry in table.names if revision in entry.revisions]
        for name in (copy.name, *sharing):
            if name and name_filter.lower() in name.lower():
                paths.setdefault(name, set()).update(blob.path for blob in disk.blobs_of(revision))
    sizes = {name: used_bytes(paths[name]) for name in sorted(paths)}
    variants = {
        name: variant.model
        for name, variant in table.variants.items()
        if name_filter.lower() in name.lower()
    }
    if as_json:
        stored = [{"name": name, "size": size} for name, size in sizes.items()]
        print_json({"stored": stored, "variants": variants})
    elif sizes:
        column = Column("on this disk", [*map(format_disk_size, sizes.values())], align_right=True)
        show(_build_model_table(list(sizes), [column], screen_width()))
    else:
        print("No models found in this machine's store.")
    if variants and not as_json:
        _show_variants(variants)


def _show_variants(variants: Mapping[str, str]) -> None:
    targets = Column("variant of", [sanitize(model) for model in variants.values()])
    show("", _build_model_table(list(variants), [targets], screen_width()))


def _show_notes(status: ClusterStatus, models: list[ListedModel], edited: list[str]) -> None:
    notes = [
        f"{sanitize(model.name)}: {sanitize_message(model.note)}" for model in models if model.note
    ]
    notes += [
        f"{sanitize(alias)} is an alias of {sanitize(name)}."
        for alias, name in status.aliases.items()
    ]
    notes += [
        f"{name} has changed in Ollama; `pxd pull {shlex.quote(name)}` takes the new version."
        for name in map(sanitize, edited)
    ]
    notes += _describe_shared_loads(status)
    if status.private:
        names = ", ".join(map(sanitize, status.private))
        notes.append(f"From Ollama and not pulled, so only your own apps see them: {names}.")
    if lines := [*describe_downloads(status), *notes]:
        print()
        print_wrapped("\n".join(lines))


def _describe_shared_loads(status: ClusterStatus) -> list[str]:
    return [sanitize(f"{name} is loaded as {load}.") for name, load in status.shared_loads.items()]


def _show_models(status: ClusterStatus, models: list[ListedModel]) -> None:
    names = machine_names(status)
    width = screen_width()
    copies = [
        "\n".join(format_copy(names, copy) for copy in model.stored.copies) or "-"
        for model in models
    ]
    columns = [
        Column("state", [model.label for model in models]),
        Column(
            "size",
            [format_disk_size(model.size) if model.size else "-" for model in models],
            align_right=True,
        ),
        Column("stored on", copies, min_width=20),
    ]
    if with_vision := list_vision_models(status):
        vision_cells = ["yes" if model.name in with_vision else "-" for model in models]
        columns.insert(2, Column("vision", vision_cells))
    show(_build_model_table([model.name for model in models], columns, width))


def _show_local_models(models: list[LocalModelView]) -> None:
    columns = [
        Column("size", [format_disk_size(model.size) for model in models], align_right=True),
        Column("format", [sanitize(model.format) for model in models]),
        Column("from", [sanitize(model.program) for model in models]),
    ]
    show(
        "",
        "Other programs have these on this machine. `pxd run MODEL` uses them in place.",
        _build_model_table([model.name for model in models], columns, screen_width()),
    )


def _build_model_table(names: list[str], columns: list[Column], width: int) -> RenderableType:
    """Build a table of models. Users copy names, so long ones get their own line, uncut."""
    name_column = Column("model", [sanitize(name) for name in names])
    if sum(column.width + 2 for column in (name_column, *columns)) <= width:
        return build_table(name_column, *columns, width=width)
    lines: list[RenderableType] = []
    for row, name in enumerate(name_column.cells):
        facts = (_labeled_cell(column, row) for column in columns)
        lines += [
            Text(str(name), "bold"),
            Padding(Text(" · ".join(fact for fact in facts if fact != "-")), (0, 0, 0, 2)),
        ]
    return Group(*lines)


def _labeled_cell(column: Column, row: int) -> str:
    """Format a cell so that it can be understood without its column's header."""
    cell = str(column.cells[row]).replace("\n", ", ")
    formats = {
        "context": "{} context",
        "on": "on {}",
        "stored on": "on {}",
        "vision": "vision",
        "variant of": "a variant of {}",
    }
    return cell if cell == "-" else formats.get(column.header, "{}").format(cell)


def _show_machines(status: ClusterStatus) -> None:
    names = machine_names(status)
    live = online_nodes(status)
    columns = (
        Column("machine", [names[node.id] for node in live], min_width=12),
        Column(
            "models",
            [format_disk_size(stored_bytes_on(status, node)) for node in live],
            align_right=True,
        ),
        Column("free disk", [format_free_disk(node) for node in live]),
    )
    show("", build_table(*columns, width=screen_width()))
    for note in disk_notes(status):
        print_wrapped(note)


def ps(node: Node = None, data_dir: DataDir = None, as_json: Json = False) -> None:
    status = Client(node, data_dir).status()
    models = [model for model in collect_models(status) if model.planned]
    planned = [model.planned for model in models if model.planned]
    names = machine_names(status)
    if as_json:
        print_json({"models": status.models})
        return
    if not models:
        print("No model is loaded. `pxd list` shows those on disk.")
        return

    columns = [
        Column("state", [model.label for model in models]),
        Column(
            "size",
            [format_disk_size(model.size) if model.size else "-" for model in models],
            align_right=True,
        ),
        Column(
            "context",
            [f"{model.context:,}" if model.context else "-" for model in planned],
            align_right=True,
        ),
        Column("on", [_format_machines(model, names) for model in planned]),
        Column("until", [model.until or "-" for model in models]),
    ]
    show(_build_model_table([model.name for model in models], columns, screen_width()))
    for note in _describe_shared_loads(status):
        print_wrapped(note)


def _format_machines(model: ModelView, names: Mapping[str, str]) -> str:
    """List the machines that run a model. `names` are by node id."""
    node_ids: list[str] = []
    for placement in (*model.pipelines, *model.retiring):
        for stage in placement:
            node_ids.append(stage.node)
    return format_list(dict.fromkeys(names.get(node_id, "?") for node_id in node_ids), 3) or "-"
