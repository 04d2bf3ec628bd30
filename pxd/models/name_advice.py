"""Says what to do about a name that means no model of the cluster."""

import re
import shlex
from collections.abc import Collection

from pxd.cluster.model_names import MAX_SUGGESTIONS, find_similar_names, suggest_names
from pxd.cluster.records import NodeRecord
from pxd.models.catalog import CatalogEntry, catalog, find_catalog_entry, match_model_name
from pxd.models.file_choice import can_hold_any_files
from pxd.planning.model import EncoderTask
from pxd.settings import GGUF


def unknown_model_advice(
    requested: str,
    names: Collection[str],
    nodes: Collection[NodeRecord] = (),
    task: EncoderTask | None = None,
) -> str:
    """Return the indented lines that follow "there is no such model": the nearest of `names`, the
    nearest well-known models that fit `nodes`, and how to find others.

    Those models are for `task`, which is empty for text, and None if it is unknown.
    """
    lines = _list_advice(requested, names, nodes, task)
    return "".join(f"\n  {line[0].upper()}{line[1:]}" for line in lines)


def _list_advice(
    requested: str, names: Collection[str], nodes: Collection[NodeRecord], task: EncoderTask | None
) -> list[str]:
    if known := find_catalog_entry(requested):
        if nodes and not can_hold_any_files(known, nodes):
            return [
                "That model does not fit these machines.",
                "Find a model that fits: `pxd search`",
            ]
        return [
            f"Download it: `pxd pull {shlex.quote(known.name)}`",
            suggest_names(requested, names),
        ]
    advice = [suggest_names(requested, names)] if names else []
    known_models = {name: name for name in names}
    respelled = find_catalog_entry(":".join(requested.rsplit("-", 1)))
    similar = [respelled.name] if respelled else _find_similar_that_fit(requested, nodes, task)
    if absent := [name for name in similar if not match_model_name(name, known_models)]:
        advice.append(f"Download {' or '.join(absent)}: `pxd pull {shlex.quote(absent[0])}`")
    # Hugging Face writes gemma3:12b as gemma-3-12b.
    unquantized = re.sub(r"[-:](i?q\d\w*|fp16)$", "", _basename(requested))
    words = re.findall(r"[a-z]{3,}|[a-z0-9]+(?:\.[0-9]+[bm]?)?", unquantized)
    advice.append(f"Search Hugging Face: `pxd search {' '.join(words) or 'WORDS'}`")
    if requested.startswith("/") or requested.endswith(GGUF):
        advice.append("If the file is on another machine, run `pxd pull` there.")
    return advice


def _basename(name: str) -> str:
    return name.rpartition("/")[2].lower().removesuffix(":latest").removesuffix(GGUF)[:64]


def _find_relatives(requested: str, names: Collection[str]) -> list[str]:
    """Return other sizes and versions of a model's family, such as "qwen"."""
    family = re.split("[^a-z]", _basename(requested))[0]
    return [name for name in names if re.split("[^a-z]", name)[0] == family][:MAX_SUGGESTIONS]


def _find_similar_that_fit(
    requested: str, nodes: Collection[NodeRecord], task: EncoderTask | None
) -> list[str]:
    # Planning takes time, so only models with a similar name are planned.
    entries = {entry.name: entry for entry in catalog()}
    prefix = _basename(requested).partition(":")[0] + ":"
    while True:
        other_sizes = [name for name in entries if name.startswith(prefix)][:MAX_SUGGESTIONS]
        similar = (
            other_sizes
            or find_similar_names(requested, entries)
            or _find_relatives(requested, entries)
        )
        unsuited = [name for name in similar if not _suits(entries[name], nodes, task)]
        if not unsuited:
            return similar
        for name in unsuited:
            del entries[name]


def _suits(entry: CatalogEntry, nodes: Collection[NodeRecord], task: EncoderTask | None) -> bool:
    is_right_kind = task is None or entry.cost(entry.repositories[0]).encoder == task
    return is_right_kind and can_hold_any_files(entry, nodes)
