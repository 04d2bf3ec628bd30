"""Resolves a directory, hub id or name to a cluster model name, assigning one if needed.

A source is where files come from: a path or a hub id. It always has a slash, so text without one
can only be a name. A name is what the cluster and its clients call the model. `asked` may be
either. `cluster.local_sources` maps names to the sources that this node's user gave.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from pxd.cluster.model_choice import served_models
from pxd.cluster.model_names import (
    find_same_basename,
    full_name,
    is_gguf_source,
    is_same_source,
    join_adapter,
    normalize_model_name,
    resolve_model_name,
    shortest_unique_name,
    split_adapter,
    suggest_names,
)
from pxd.models.catalog import entry_called
from pxd.models.errors import ModelError, NoSuchModel
from pxd.models.gguf.linked_directory import temporary_directory
from pxd.models.hub.hugging_face import local_directory
from pxd.models.store.files_digest import digest_files
from pxd.serving.cluster import Cluster
from pxd.settings import DEMO_MODEL, GGUF

DIGEST_TIMEOUT_S = 10.0
"""How long to wait until the files of a model that was just chosen are known."""


def known_sources(cluster: Cluster) -> dict[str, str]:
    """Return all models that have a name in the cluster, with their sources."""
    known = {name: name for name in (DEMO_MODEL, *cluster.state.added)}
    for member in cluster.members.values():
        known |= {model.name: model.source or model.name for model in member.record.models}
    # Later entries win, so the cluster's sources override this node's.
    return (
        known | cluster.local_sources | served_models(cluster.choice) | dict(cluster.choice.sources)
    )


def resolve_alias(cluster: Cluster, asked: str) -> str:
    """Return the name of the model that the alias `asked` stands for; anything else unchanged. An
    alias never hides a model, not even one that came after it."""
    table = cluster.model_settings
    alias = table.find_alias(asked)
    if alias is None or resolve_model_name(asked, known_sources(cluster)) is not None:
        return asked
    return table.alias_targets[alias]


def aliases_in_force(cluster: Cluster) -> dict[str, str]:
    """Return the model of each alias that `resolve_alias` resolves."""
    targets = cluster.model_settings.alias_targets
    known = known_sources(cluster) if targets else {}
    return {
        alias: model for alias, model in targets.items() if resolve_model_name(alias, known) is None
    }


def known_name(cluster: Cluster, asked: str) -> str | None:
    """Return the model name for `asked` without reading files. Return None if another source
    already has that name, so that the files must be compared."""
    known = known_sources(cluster)
    if asked in known:
        return asked
    for name, source in (*cluster.local_sources.items(), *known.items()):
        if is_same_source(source, asked):
            return name
    if "/" in asked:
        name = shortest_unique_name(asked)
        return None if name.lower() in map(str.lower, known) else name
    return resolve_model_name(asked, known) or asked


def remember_source(cluster: Cluster, name: str, asked: str) -> None:
    """Remember the source that the user gave for a model, unless it was just a name."""
    if "/" in asked and asked not in known_sources(cluster):
        cluster.local_sources[name] = asked


@asynccontextmanager
async def assign_name(
    cluster: Cluster, asked: str, wanted: str = "", *, typed: str = ""
) -> AsyncIterator[str]:
    """Yield the model name for the source `asked`, and remember the source unless the block fails.

    Two directories with the same files are the same model. Raises `ModelError`.

    Args:
        wanted: The name for a new model with an adapter.
        typed: What the user typed. It names any other new model, unless it is a path.
    """
    model, adapter = split_adapter(asked)
    if not adapter:
        async with _assign_single_name(
            cluster, asked, _claim_typed_name(cluster, asked, typed)
        ) as name:
            yield name
        return
    async with (
        assign_name(cluster, model) as model,
        _assign_single_name(cluster, join_adapter(model, adapter), wanted) as name,
    ):
        yield name


def _claim_typed_name(cluster: Cluster, source: str, typed: str) -> str:
    """Return the name for a new `source`, based on what the user `typed`, and drop any provisional
    name that it has. Return "" to use the default name, as for a source already pulled or
    pinned."""
    name = normalize_model_name(typed)
    known = known_sources(cluster)
    entry = entry_called(name)
    # Ollama's `smollm2` has another size than the one in pxd's list.
    if entry and (entry.name == name.lower() or not os.path.isabs(source)):
        name = entry.name
    elif name.endswith(GGUF) and not os.path.isabs(name):
        name = full_name(source) if os.path.isabs(source) else source
    is_usable = bool(name) and not os.path.isabs(name)
    if not is_usable or "/" not in source or name.lower() in map(str.lower, known):
        return ""
    if (present := known_name(cluster, source)) in known:
        in_use = (*cluster.state.added, *cluster.choice.names, *dict(cluster.choice.sources))
        if present in in_use or cluster.model_settings.revision_of(present).files_digest:
            return ""
        # The inventory has named a download that was still running.
        cluster.local_sources.pop(present, None)
    return name


@asynccontextmanager
async def _assign_single_name(cluster: Cluster, asked: str, wanted: str) -> AsyncIterator[str]:
    """Do the work of `assign_name` for one source. `wanted` overrides the usual name."""
    name = known_name(cluster, asked)
    known = known_sources(cluster)
    if wanted:
        name = next((name for name in known if name.lower() == wanted.lower()), wanted)
        if not is_same_source(known.get(name, asked), asked):
            raise ModelError(f"{name} is already the name of {known[name]}")
    if "/" not in asked and name not in known and find_same_basename(asked, known):
        raise NoSuchModel(f"there is no model {asked!r}; {suggest_names(asked, known)}")
    # Another source has the default name. Share it if the files are equal; else take a free name.
    if name is None:
        name = shortest_unique_name(asked)
        if not await _has_files_of(cluster, name, asked):
            name = shortest_unique_name(asked, known_sources(cluster))
    previous_source = cluster.local_sources.get(name)
    remember_source(cluster, name, asked)
    try:
        yield name
    except BaseException:
        cluster.local_sources.pop(name, None)
        if previous_source is not None:
            cluster.local_sources[name] = previous_source
        raise


async def _has_files_of(cluster: Cluster, name: str, source: str) -> bool:
    """Return whether a directory or GGUF file here has exactly the files of the model `name`."""
    if not os.path.isabs(source) or not os.path.exists(source):
        return False
    files_digest = await trio.to_thread.run_sync(_digest, source, abandon_on_cancel=True)
    with trio.move_on_after(DIGEST_TIMEOUT_S):
        while True:
            digests = _files_digests(cluster, name)
            if digests or name not in cluster.choice.names:
                break
            await cluster.changed.event.wait()
    return files_digest in digests


def _digest(source: str) -> str:
    if os.path.isdir(source):
        return digest_files(local_directory(source) or Path(source))
    with temporary_directory(Path(source)) as directory:
        return digest_files(directory)


def _files_digests(cluster: Cluster, name: str) -> set[str]:
    planned = cluster.get_model_plan(name)
    records = cluster.live_records()
    held = {
        model.fingerprint for record in records for model in record.models if model.name == name
    }
    return (held | {planned.spec.files_digest if planned else ""}) - {""}


def means_gguf(cluster: Cluster, asked: str) -> bool:
    """Return whether a name or source is that of a GGUF model, as far as that shows without any
    file."""
    name = resolve_model_name(asked, known_sources(cluster))
    return any(
        is_gguf_source(source) or ("gguf" in source.lower() and not os.path.isabs(source))
        for source in (cluster.sources_of(name) if name else (asked,))
    )
