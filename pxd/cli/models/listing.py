"""`pxd list` and `pxd ps`: the models on the machines' disks, and those in memory."""

from typing import Annotated

import typer
from msgspec.structs import replace
from rich.console import Group, RenderableType
from rich.padding import Padding
from rich.text import Text

from pxd.cli.http_client import Client
from pxd.cli.options import (
    DataDir,
    Json,
    Node,
    UsageError,
    print_json,
    print_wrapped,
    with_examples,
)
from pxd.cli.output import screen_width, show
from pxd.views.chat_models import vision_models
from pxd.views.formats import clean, gib, listed
from pxd.views.groups import group_notes
from pxd.views.status_text import StatusText
from pxd.views.status_types import ClusterStatus, ModelView
from pxd.views.stored import (
    ListedModel,
    disk_notes,
    disk_size,
    download_lines,
    format_copy,
    format_free,
    listed_models,
    machine_names,
    online,
    stored_on,
)
from pxd.views.tables import Column, table

LIST_HELP = with_examples(
    "List the models on all machines, with their state and disk usage. Files marked `external` "
    "belong to you or another program, and pxd never deletes them.",
    ("pxd list", ""),
    ("pxd list --local", "models downloaded by Ollama, LM Studio, llama.cpp or Hugging Face tools"),
)
PS_HELP = with_examples(
    "List the loaded models, which machines they run on, and when they will be unloaded.",
    ("pxd ps", ""),
)


def list_models(
    part: Annotated[
        str, typer.Argument(metavar="NAME", help="List only models with this in their name.")
    ] = "",
    local: Annotated[
        bool, typer.Option("--local", help="List other programs' models on this machine.")
    ] = False,
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    if part and (local or as_json):
        raise UsageError("NAME cannot be used with --local or --json")
    if local:
        _list_local(as_json=as_json)
        return
    status = Client(node, data_dir).status()
    if as_json:
        print_json(
            {
                "models": status.models,
                "stored": status.stored,
                "downloads": status.downloads,
                "aliases": status.aliases,
                "added": status.added,
                "files": {each.name: each.files for each in status.nodes if each.files},
                "free_disk": {each.name: each.free_disk for each in status.nodes},
                "names": {each.id: each.name for each in status.nodes},
            }
        )
        return
    if models := [each for each in listed_models(status) if part.lower() in each.name.lower()]:
        _show_models(status, models)
    else:
        print("No models found. `pxd search` recommends some.")
    _show_machines(status)
    notes = [f"{clean(each.name)}: {clean(each.note)}" for each in models if each.note]
    place = StatusText(status).place
    notes += [f"{clean(m.name)}: {note}" for m in status.models for note in group_notes(m, place)]
    notes += [
        f"{clean(alias)} is an alias of {clean(name)}." for alias, name in status.aliases.items()
    ]
    if lines := [*download_lines(status), *notes]:
        print()
        print_wrapped("\n".join(lines))


def _show_models(status: ClusterStatus, models: list[ListedModel]) -> None:
    names, width = machine_names(status), screen_width()
    copies = [
        "\n".join(format_copy(names, copy) for copy in each.stored.copies) or "-" for each in models
    ]
    columns = [
        Column("state", [each.label for each in models]),
        Column("size", [disk_size(each.size) if each.size else "-" for each in models], right=True),
        Column("stored on", copies, min_width=20),
    ]
    if with_vision := vision_models(status):
        sees = ["yes" if each.name in with_vision else "-" for each in models]
        columns.insert(2, Column("vision", sees))
    show(_with_names([each.name for each in models], columns, width))


def _with_names(names: list[str], columns: list[Column], width: int) -> RenderableType:
    """A table that never cuts a name, since people copy it: if need be, it gets its own line."""
    first = Column("model", [clean(name) for name in names])
    if sum(each.width + 2 for each in (first, *columns)) <= width:
        return table(first, *columns, width=width)
    lines: list[RenderableType] = []
    for row, name in enumerate(first.cells):
        facts = (_fact(each, row) for each in columns)
        lines += [
            Text(str(name), "bold"),
            Padding(Text(" · ".join(each for each in facts if each != "-")), (0, 0, 0, 2)),
        ]
    return Group(*lines)


def _fact(column: Column, row: int) -> str:
    """A cell that is understood without its table's header."""
    cell = str(column.cells[row]).replace("\n", ", ")
    formats = {"context": "{} context", "on": "on {}", "stored on": "on {}", "vision": "vision"}
    return cell if cell == "-" else formats.get(column.header, "{}").format(cell)


def _show_machines(status: ClusterStatus) -> None:
    names = machine_names(status)
    live = online(status)
    columns = (
        Column("machine", [names[each.id] for each in live], min_width=12),
        Column("models", [disk_size(stored_on(status, each)) for each in live], right=True),
        Column("free disk", [format_free(each) for each in live]),
    )
    show("", table(*columns, width=screen_width()))
    for note in disk_notes(status):
        print_wrapped(note)


def ps(node: Node = None, data_dir: DataDir = None, as_json: Json = False) -> None:
    status = Client(node, data_dir).status()
    models, names = [each for each in listed_models(status) if each.planned], machine_names(status)
    if as_json:
        print_json({"models": status.models})
        return
    if not models:
        print("No model is loaded. `pxd list` shows those on disk.")
        return

    def machines(model: ModelView) -> str:
        placements = (*model.pipelines, *model.retiring)
        nodes = (node for placement in placements for stage in placement for node in stage.nodes)
        return listed(dict.fromkeys(names.get(node, "?") for node in nodes), 3) or "-"

    columns = [
        Column("state", [each.label for each in models]),
        Column("size", [disk_size(each.size) if each.size else "-" for each in models], right=True),
        Column(
            "context",
            [f"{each.context:,}" if each.context else "-" for each in status.models],
            right=True,
        ),
        Column("on", [machines(each) for each in status.models]),
        Column("until", [each.until or "-" for each in models]),
    ]
    show(_with_names([each.name for each in models], columns, screen_width()))


def _list_local(*, as_json: bool) -> None:
    from pxd.models.gguf.linked_directory import why_unusable
    from pxd.models.local_models import local_models

    models = [replace(each, unusable=why_unusable(each.source)) for each in local_models()]
    if as_json:
        print_json({"models": models})
    elif models:
        columns = [
            Column("size", [gib(each.size) for each in models], right=True),
            Column("format", [clean(each.format) for each in models]),
            Column("from", [each.program for each in models]),
        ]
        unusable = [each for each in models if each.unusable]
        if unusable:
            columns.append(Column("runs", ["no" if each.unusable else "yes" for each in models]))
        names = [each.name for each in models]
        show(
            _with_names(names, columns, screen_width()),
            "",
            *(clean(f"pxd cannot run {each.name}: {each.unusable}.") for each in unusable),
            "Run one with `pxd run MODEL`.",
        )
    else:
        print("Found no models from other programs on this machine.")
