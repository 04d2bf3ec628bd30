"""Removes a model from all nodes, or frees the copy of one.

The node that gets the command waits until the model is unloaded, and then frees its name. That is
all it takes: each node's store deletes its files when it learns of it, also after being offline.
`REPORT` only collects what that has freed.

The model's plain aliases and offloaded KV go too. Borrowed files, and files that another model
shares, stay. A variant has no files, so only its name goes.
"""

import shlex
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec
import trio

from pxd.admin.operations.find_node import find_member
from pxd.admin.operations.variants import Variants
from pxd.api_types.stored import RemovedCopy, RemovedModel
from pxd.bounds import Count, Name
from pxd.cluster.model_choice import ChoiceError
from pxd.cluster.model_entry import ModelEntry
from pxd.cluster.model_names import is_same_source, normalize_model_name, suggest_names
from pxd.executors.offload_files import delete_model
from pxd.models.catalog import match_model_name
from pxd.p2p.network import CallFailed, Method, Network, NetworkError
from pxd.serving.cluster_state.view import Cluster
from pxd.serving.model_manager.manager import ModelManager
from pxd.settings import DEMO_MODEL
from pxd.store.core.names import follow_alias
from pxd.token_bucket import TokenBucket

UNLOAD_TIMEOUT_S = 90.0
"""How long to wait for running requests to end."""
DELETE_TIMEOUT_S = 120.0
DELETED_WITHIN_S = 60.0
SHOWN_WITHIN_S = 3.0
"""How long to wait for the members' records to show a removal."""
# How often members may make this node write to its disk.
CALLS_PER_S = 2.0
CALLS_AT_ONCE = 100.0


class Removal(msgspec.Struct, frozen=True):
    model: Name


class _Freed(msgspec.Struct, frozen=True):
    num_bytes: Count = 0


REPORT: Method[Removal, _Freed] = Method("model.removed", Removal, _Freed)
FREE: Method[Removal, _Freed] = Method("model.free", Removal, _Freed)


class ModelRemover:
    def __init__(
        self,
        network: Network,
        cluster: Cluster,
        manager: ModelManager,
        variants: Variants,
        unload: Callable[[str], Awaitable[object]],
        kv_offload: Path,
    ) -> None:
        """Serve other members' requests for removals.

        Args:
            unload: Asks for an on-demand model to be unloaded once it is idle.
            kv_offload: The directory of the offloaded KV cache.
        """
        self._kv_offload = kv_offload
        self._ask_to_unload = unload
        self._network = network
        self._cluster = cluster
        self._pulls = manager.pulls
        self._variants = variants
        self._sync = manager.store.sync
        self._kv_lock = trio.Lock()
        self._rate_limit = TokenBucket(CALLS_PER_S, CALLS_AT_ONCE)
        network.serve(REPORT, self._serve_report)
        network.serve(FREE, self._serve_free)

    async def remove(self, requested_name: str) -> RemovedModel:
        """Remove a variant, or a model from all nodes once its running requests have ended.

        Raises:
            ChoiceError: The name is partial, or the model is unknown, built in, pinned or in use.
                Nothing is deleted.
        """
        cluster = self._cluster
        if variant := cluster.model_settings.find_variant(requested_name):
            return await self._variants.remove(variant)
        name = self._resolve_model(requested_name)
        if name == DEMO_MODEL:
            raise ChoiceError("bad_model", f"{name} is built in and cannot be removed")
        self._variants.refuse_if_followed(name)
        entry = cluster.model_settings.entry_of(name)
        if entry and entry.has_modelfile and name in cluster.model_settings.pinned.names:
            await self._variants.unpin(name)  # As with a variant, and as in Ollama.
        self._refuse_if_pinned(name)
        await self._unload(name)
        self._variants.refuse_if_followed(name)  # One may have been created meanwhile.
        holders = self._find_holders(name)
        source = cluster.model_settings.sources.get(name, name)
        left = {
            record.id: [source if source.startswith("/") else "its copy in the Hugging Face cache"]
            for record in cluster.live_records()
            if any(copy.name == name and copy.external_bytes for copy in record.models)
        }
        aliases = cluster.model_settings.aliases_of(name)
        await self._pulls.remove(name)
        live = [record.id for record in cluster.live_records()]
        replies = await self._call_all(live, Removal(name))
        reached = [peer for peer in live if isinstance(replies[peer], _Freed | CallFailed)]
        await self._wait_until_unlisted(name, {*reached})
        return RemovedModel(
            model=name,
            aliases=aliases,
            copies=[
                self._describe_removal(peer, replies[peer], left.get(peer, []))
                for peer in sorted(reached, key=cluster.name_of)
                if peer in holders or replies[peer] != _Freed()
            ],
            offline=sorted(
                machine
                for peer, machine in cluster.node_names().items()
                if peer not in reached and (peer in holders or peer not in cluster.members)
            ),
        )

    async def free_copy(self, requested_name: str, machine: str) -> RemovedModel:
        """Have one machine drop the layers that others have too. Raises `ChoiceError` and
        `NodeCallError`."""
        name = self._resolve_model(requested_name)
        node = find_member(machine, self._cluster)
        try:
            reply = await self._network.call(node.id, FREE, Removal(name), timeout=DELETE_TIMEOUT_S)
        except NetworkError as error:
            raise ChoiceError("in_use", f"{node.name} keeps its copy of {name}: {error}") from error
        copy = self._describe_removal(node.id, reply, [])
        return RemovedModel(model=name, copies=[copy], is_kept=True)

    async def _wait_until_unlisted(self, name: str, peers: set[str]) -> None:
        """Wait briefly until the records of `peers`, and so `pxd list`, no longer show a model."""
        with trio.move_on_after(SHOWN_WITHIN_S):
            while peers.intersection(self._find_holders(name)):
                await self._cluster.changed.event.wait()

    def _resolve_model(self, requested_name: str) -> str:
        """Return the exact name of a stored, downloading or pinned model. Raises `ChoiceError`."""
        cluster = self._cluster
        table = cluster.model_settings
        if variant := table.find_variant(requested_name):
            message = f"{variant.name} is a variant, and only its model {variant.model} has files"
            raise ChoiceError("bad_alias", message)
        known = table.sources | table.sources_of(cluster.choice.names)
        name = self._pulls.find(requested_name) or match_model_name(requested_name, known)
        if name is None:
            # Do not follow an alias: users of Ollama expect `rm` to remove only that name.
            model = follow_alias(table, requested_name)
            if model != requested_name:
                command = f"pxd set {shlex.quote(model)} --unalias {shlex.quote(requested_name)}"
                remedy = f"`{command}` removes the alias"
                raise ChoiceError("bad_alias", f"{requested_name} is an alias of {model}; {remedy}")
            public = [each for each in (*known, *table.variants) if each not in table.private_names]
            suggestions = suggest_names(requested_name, public)
            message = f"no machine has a model named {requested_name!r}; {suggestions}"
            raise ChoiceError("unknown_model", message)
        typed = normalize_model_name(requested_name.rstrip("/"))
        spellings = (name, known[name], self._pulls.local_source(name))
        if not any(is_same_source(typed, normalize_model_name(exact)) for exact in spellings):
            message = f"{requested_name!r} is not a model's full name; did you mean {name}?"
            raise ChoiceError("partial_name", f"nothing was removed: {message}")
        return name

    def _find_holders(self, name: str) -> list[str]:
        """Return the members, including offline ones, whose records list the model."""
        return [
            peer
            for peer, member in self._cluster.members.items()
            if any(stored.name == name for stored in member.record.models)
        ]

    def _describe_removal(
        self, peer: str, reply: _Freed | NetworkError, left: list[str]
    ) -> RemovedCopy:
        name = self._cluster.name_of(peer)
        if isinstance(reply, NetworkError):
            return RemovedCopy(node=peer, name=name, error=str(reply) or "it is not responding")
        return RemovedCopy(node=peer, name=name, freed=reply.num_bytes, left=left)

    def _refuse_if_pinned(self, name: str) -> None:
        pinned = self._cluster.model_settings.pinned
        if name in (*pinned.names, *pinned.outgoing):
            raise ChoiceError("in_use", f"{name} is pinned; `pxd stop {shlex.quote(name)}` first")

    async def _unload(self, name: str) -> None:
        """Have the model unloaded, and wait until no node runs it. Raises `ChoiceError`."""
        cluster = self._cluster

        def is_loaded() -> bool:
            stages = (stage for record in cluster.live_records() for stage in record.stages)
            return cluster.get_model_plan(name) is not None or any(
                stage.model == name for stage in stages
            )

        with trio.move_on_after(UNLOAD_TIMEOUT_S):
            while is_loaded():
                changed = cluster.changed.event
                self._refuse_if_pinned(name)
                # Asking sets the keep-alive time to 0. A new request renews it, so then ask again.
                model = cluster.get_model_plan(name)
                use = cluster.model_uses().get(name)
                if model and model.on_demand and use and use.keep_alive:
                    await self._ask_to_unload(name)
                await changed.wait()
            return
        message = (
            f"{name} is still in use, so nothing was deleted; try again when its requests finish"
        )
        raise ChoiceError("in_use", message)

    async def _call_all(
        self, peers: list[str], removal: Removal
    ) -> dict[str, _Freed | NetworkError]:
        """Call all `peers` in parallel, and return the reply or the error of each."""
        replies: dict[str, _Freed | NetworkError] = {}

        async def ask(peer: str) -> None:
            try:
                reply = await self._network.call(peer, REPORT, removal, timeout=DELETE_TIMEOUT_S)
                replies[peer] = reply
            except NetworkError as error:
                replies[peer] = error

        async with trio.open_nursery() as nursery:
            for peer in peers:
                nursery.start_soon(ask, peer)
        return replies

    def _limit_rate(self) -> None:
        if not self._rate_limit.take(trio.current_time()):
            raise CallFailed("too-often", "too many requests; try again shortly")

    async def _serve_report(self, _peer: str, removal: Removal) -> _Freed:
        self._limit_rate()
        name = removal.model
        if name in self._cluster.model_settings.sources:
            raise CallFailed("not-removed", "it has not heard of the removal yet")
        await self._delete_offloaded_kv(name)
        with trio.move_on_after(DELETED_WITHIN_S):
            await self._sync.scan()
            while self._cluster.me in self._find_holders(name):
                await self._sync.scanned.wait()
            return _Freed(self._sync.freed.pop(name, 0))
        raise CallFailed("storage", "its files are in use, or cannot be deleted; see `pxd logs`")

    async def _serve_free(self, _peer: str, removal: Removal) -> _Freed:
        self._limit_rate()
        try:
            return _Freed(await self._pulls.free_copy(removal.model))
        except (ChoiceError, OSError) as error:
            raise CallFailed("kept", str(error)) from error

    async def _delete_offloaded_kv(self, name: str) -> None:
        async with self._kv_lock:
            freed = await trio.to_thread.run_sync(delete_model, self._kv_offload, name)
            self._sync.freed[name] += freed

    async def run(self) -> None:
        """Delete the offloaded KV of removed models, until cancelled."""
        done: set[ModelEntry] = set()
        while True:
            changed = self._cluster.changed.event
            removed = {entry for entry in self._cluster.model_settings.names if not entry.current}
            for entry in removed - done:
                await self._delete_offloaded_kv(entry.name)
            done = removed
            await changed.wait()
