"""Maps what a user typed to the cluster's name for that model, and names new models.

Users give either a name, such as "qwen3:8b", or the source of the files: a path or a hub id, such
as "Qwen/Qwen3-8B". `cluster.local_sources` maps names to the sources that were given on this node.
"""

import os
from collections.abc import AsyncIterator, Iterable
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
from pxd.models.catalog import find_catalog_entry
from pxd.models.errors import ModelError, NoSuchModel
from pxd.models.gguf.linked_directory import temporary_model_directory
from pxd.models.hub.hugging_face import find_local_directory
from pxd.models.store.files_digest import digest_files
from pxd.serving.cluster import Cluster
from pxd.settings import DEMO_MODEL, GGUF

DIGEST_TIMEOUT_S = 10.0
"""How long to wait until the files of a model that was just chosen are known."""


def _may_be_source(text: str) -> bool:
    """Paths and hub ids always contain a slash, so text without one can only be a name."""
    return "/" in text


def _find_ignoring_case(name: str, names: Iterable[str]) -> str | None:
    for candidate in names:
        if candidate.lower() == name.lower():
            return candidate
    return None


def known_sources(cluster: Cluster) -> dict[str, str]:
    """Return all models that have a name in the cluster, with their sources."""
    known = {name: name for name in (DEMO_MODEL, *cluster.state.added)}
    for member in cluster.members.values():
        known |= {model.name: model.source or model.name for model in member.record.models}
    # Later entries win, so the cluster's sources override this node's.
    return (
        known | cluster.local_sources | served_models(cluster.choice) | dict(cluster.choice.sources)
    )


def resolve_alias(cluster: Cluster, requested: str) -> str:
    """Return the name of the model that the alias `requested` stands for; anything else unchanged.
    An alias never hides a model, not even one that came after it."""
    table = cluster.model_settings
    alias = table.find_alias(requested)
    if alias is None or resolve_model_name(requested, known_sources(cluster)) is not None:
        return requested
    return table.alias_targets[alias]


def active_aliases(cluster: Cluster) -> dict[str, str]:
    """Return the model of each alias that `resolve_alias` resolves."""
    targets = cluster.model_settings.alias_targets
    known = known_sources(cluster) if targets else {}
    return {
        alias: model for alias, model in targets.items() if resolve_model_name(alias, known) is None
    }


def lookup_name(cluster: Cluster, requested: str) -> str | None:
    """Return the model name for `requested` without reading files. Return None if another source
    already has that name, so that the files must be compared."""
    known = known_sources(cluster)
    if requested in known:
        return requested
    for name, source in (*cluster.local_sources.items(), *known.items()):
        if is_same_source(source, requested):
            return name
    if _may_be_source(requested):
        name = shortest_unique_name(requested)
        return None if _find_ignoring_case(name, known) is not None else name
    return resolve_model_name(requested, known) or requested


def remember_source(cluster: Cluster, name: str, requested: str) -> None:
    """Remember the source that the user gave for a model, unless it was just a name."""
    if _may_be_source(requested) and requested not in known_sources(cluster):
        cluster.local_sources[name] = requested


@asynccontextmanager
async def assign_name(
    cluster: Cluster, requested: str, custom_name: str = "", *, typed: str = ""
) -> AsyncIterator[str]:
    """Yield the model name for the source `requested`, and remember the source unless the block
    fails.

    Two directories with the same files are the same model. Raises `ModelError`.

    Args:
        custom_name: The name for a new model with an adapter.
        typed: What the user typed. It names any other new model, unless it is a path.
    """
    model, adapter = split_adapter(requested)
    if not adapter:
        typed_name = _claim_typed_name(cluster, requested, typed)
        async with _assign_single_name(cluster, requested, typed_name) as name:
            yield name
        return
    async with (
        assign_name(cluster, model) as base_name,
        _assign_single_name(cluster, join_adapter(base_name, adapter), custom_name) as name,
    ):
        yield name


def _claim_typed_name(cluster: Cluster, source: str, typed: str) -> str | None:
    """Name a new `source` after what the user `typed`, such as "qwen3:8b" for a hub repository.

    Return None to use the default name: for a path, a name that is taken, or a source that is
    already pulled or pinned. Any provisional name is removed from `cluster.local_sources`.
    """
    name = normalize_model_name(typed)
    known = known_sources(cluster)
    entry = find_catalog_entry(name)
    # Use the catalog's full name, but do not expand a short one for another program's file:
    # Ollama's `smollm2` has another size than the catalog's.
    if entry and (entry.name == name.lower() or not os.path.isabs(source)):
        name = entry.name
    elif name.endswith(GGUF) and not os.path.isabs(name):
        name = full_name(source) if os.path.isabs(source) else source
    is_usable = bool(name) and not os.path.isabs(name)
    if not is_usable or not _may_be_source(source) or _find_ignoring_case(name, known) is not None:
        return None
    if (current_name := lookup_name(cluster, source)) in known:
        in_use = (*cluster.state.added, *cluster.choice.names, *dict(cluster.choice.sources))
        if current_name in in_use or cluster.model_settings.revision_of(current_name).files_digest:
            return None
        # The inventory has named a download that was still running.
        cluster.local_sources.pop(current_name, None)
    return name


@asynccontextmanager
async def _assign_single_name(
    cluster: Cluster, requested: str, custom_name: str | None
) -> AsyncIterator[str]:
    """Do the work of `assign_name` for one source. `custom_name` overrides the usual name."""
    name = lookup_name(cluster, requested)
    known = known_sources(cluster)
    if custom_name:
        name = _find_ignoring_case(custom_name, known) or custom_name
        if not is_same_source(known.get(name, requested), requested):
            raise ModelError(f"{name} is already the name of {known[name]}")
    if not _may_be_source(requested) and name not in known and find_same_basename(requested, known):
        raise NoSuchModel(f"there is no model {requested!r}; {suggest_names(requested, known)}")
    # Another source has the default name. Share it if the files are equal; else take a free name.
    if name is None:
        name = shortest_unique_name(requested)
        if not await _has_same_files(cluster, name, requested):
            name = shortest_unique_name(requested, known_sources(cluster))
    previous_source = cluster.local_sources.get(name)
    remember_source(cluster, name, requested)
    try:
        yield name
    except BaseException:
        cluster.local_sources.pop(name, None)
        if previous_source is not None:
            cluster.local_sources[name] = previous_source
        raise


async def _has_same_files(cluster: Cluster, name: str, source: str) -> bool:
    """Return whether a directory or GGUF file here has exactly the files of the model `name`."""
    if not os.path.isabs(source) or not os.path.exists(source):
        return False
    files_digest = await trio.to_thread.run_sync(
        _digest_local_source, source, abandon_on_cancel=True
    )
    with trio.move_on_after(DIGEST_TIMEOUT_S):
        while True:
            digests = _files_digests(cluster, name)
            if digests or name not in cluster.choice.names:
                break
            await cluster.changed.event.wait()
    return files_digest in digests


def _digest_local_source(source: str) -> str:
    if os.path.isdir(source):
        return digest_files(find_local_directory(source) or Path(source))
    with temporary_model_directory(Path(source)) as directory:
        return digest_files(directory)


def _files_digests(cluster: Cluster, name: str) -> set[str]:
    planned = cluster.get_model_plan(name)
    records = cluster.live_records()
    digests = {
        model.fingerprint for record in records for model in record.models if model.name == name
    }
    if planned:
        digests.add(planned.spec.files_digest)
    return {digest for digest in digests if digest}


def refers_to_gguf(cluster: Cluster, requested: str) -> bool:
    """Return whether a name or source is that of a GGUF model, as far as that shows without any
    file."""
    name = resolve_model_name(requested, known_sources(cluster))
    return any(
        is_gguf_source(source) or ("gguf" in source.lower() and not os.path.isabs(source))
        for source in (cluster.sources_of(name) if name else (requested,))
    )
