"""Removes a model from all nodes. Those that are offline follow when they return.

A node is only told a model's name, and deletes only what pxd itself has stored for that name.

The node that gets the command:

1. Waits until the model is unloaded.
2. Asks all live members, itself included, whether they could delete it (`CHECK`).
3. Has those that agreed delete it (`DELETE`). If one replies with an error, the result reports it,
   and the user repeats the command.
4. Marks the model as removed in the replicated settings, with a list of the nodes that missed
   either call. Their own `run` finds the removal there.

A member's *record* is what it gossips about itself, including the models on its disk.

Nothing is deleted before step 3, and steps 3 and 4 cannot be cancelled. A node may be told to
delete twice, so that must be harmless. `tests/serving/operations/test_remove_model.py` tests models
in use, and nodes that are offline or die halfway.
"""

import logging
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Annotated

import msgspec
import trio

from pxd.cluster.membership.token_bucket import TokenBucket
from pxd.cluster.model_choice import ChoiceError, served_models
from pxd.cluster.model_names import suggest_names
from pxd.cluster.model_settings import MAX_OFFLINE, RevisionEntry
from pxd.cluster.model_spec import Revision
from pxd.executors.kv_cache.offload_files import delete_model
from pxd.models.catalog import match_model_name
from pxd.models.store.library import RemovalResult
from pxd.p2p.network import CallFailed, Method, Network, NetworkError
from pxd.serving.cluster import Cluster
from pxd.serving.model_manager.downloads import Downloads
from pxd.serving.model_manager.name_resolution import resolve_alias
from pxd.serving.operations.served_models import ServedModels
from pxd.settings import DEMO_MODEL
from pxd.views.status_types import RemovedCopy, RemovedModel
from pxd.wire import MAX_NAME, Count, Name

log = logging.getLogger("pxd.serving.remove")

UNLOAD_TIMEOUT_S = 90.0
"""How long to wait for running requests to end."""
CHECK_TIMEOUT_S = 10.0
DELETE_TIMEOUT_S = 120.0
SHOWN_WITHIN_S = 3.0
"""How long to wait for the members' records to show a removal."""
RETRY_S = 10.0
MAX_LEFTOVER_PATHS = 4
"""How many paths that were left on disk a node reports."""
# How often members may make this node write to its disk.
CALLS_PER_S = 2.0
CALLS_AT_ONCE = 100.0


class Removal(msgspec.Struct, frozen=True):
    model: Name


class _DeleteReply(msgspec.Struct, frozen=True):
    """A node's reply: the bytes `freed`, and the paths that it has `left` on disk."""

    freed: Count = 0
    left: Annotated[tuple[Name, ...], msgspec.Meta(max_length=MAX_LEFTOVER_PATHS)] = ()


_NOTHING_TO_REPORT = _DeleteReply(freed=0, left=())

CHECK: Method[Removal, _DeleteReply] = Method("model.removable", Removal, _DeleteReply)
"""Fails if the node has the model loaded. It deletes nothing, so its reply is always empty."""
DELETE: Method[Removal, _DeleteReply] = Method("model.remove", Removal, _DeleteReply)


class ModelRemover:
    def __init__(
        self,
        network: Network,
        cluster: Cluster,
        downloads: Downloads,
        served_models: ServedModels,
        unload: Callable[[str], Awaitable[object]],
        set_revision: Callable[[str, Revision, tuple[str, ...]], Awaitable[None]],
        kv_offload: Path,
    ) -> None:
        """Serve other members' requests for removals.

        Args:
            unload: Asks for an on-demand model to be unloaded once it is idle.
            set_revision: Publishes a model's revision, and the nodes that missed its removal.
            kv_offload: The directory of the offloaded KV cache.
        """
        self._kv_offload = kv_offload
        self._ask_to_unload = unload
        self._set_revision = set_revision
        self._network = network
        self._cluster = cluster
        self._downloads = downloads
        self._served_models = served_models
        self._rate_limit = TokenBucket(CALLS_PER_S, CALLS_AT_ONCE)
        network.serve(CHECK, self._serve_check)
        network.serve(DELETE, self._serve_delete)

    async def remove(self, requested_name: str) -> RemovedModel:
        """Remove a model from all nodes, once its running requests have ended.

        Raises:
            ChoiceError: The model is unknown, built in, pinned or in use. Nothing is deleted.
        """
        cluster = self._cluster
        name = self._resolve_model(requested_name)
        if name == DEMO_MODEL:
            raise ChoiceError("bad_model", f"{name} is built in and cannot be removed")
        self._refuse_if_pinned(name)
        await self._unload(name)
        removal = Removal(name)
        online = await self._check_removable(removal)
        holders = self._find_holders(name)
        offline = self._find_nodes_to_catch_up(holders, online)
        # Half a removal would be worse than none, so it goes on if the client leaves.
        with trio.CancelScope(shield=True):
            replies = await self._call_all(online, DELETE, removal, DELETE_TIMEOUT_S)
            lost = [
                peer for peer in online if not isinstance(replies[peer], _DeleteReply | CallFailed)
            ]
            online = [peer for peer in online if peer not in lost]
            offline = (*lost, *offline)[:MAX_OFFLINE]
            self._served_models.forget_source(name)
            # An empty revision marks the model as removed.
            await self._set_revision(name, Revision(), offline)
        succeeded = {peer for peer, reply in replies.items() if isinstance(reply, _DeleteReply)}
        await self._wait_until_unlisted(name, succeeded)
        return RemovedModel(
            model=name,
            copies=[
                self._describe_removal(peer, replies[peer])
                for peer in sorted(online, key=cluster.name_of)
                if peer in holders or replies[peer] != _NOTHING_TO_REPORT
            ],
            offline=sorted(cluster.node_names().get(peer, peer) for peer in offline),
        )

    def _find_nodes_to_catch_up(self, holders: list[str], online: list[str]) -> tuple[str, ...]:
        """Return the nodes that may have a copy, but cannot be told to delete it now."""
        cluster = self._cluster
        # Membership soon drops a machine that is offline, and then nobody knows what it stores.
        former_members = [peer for peer in cluster.node_names() if peer not in cluster.members]
        # The settings have space for only `MAX_OFFLINE`, so the known holders come first.
        candidates = (*holders, *former_members)
        return tuple(peer for peer in candidates if peer not in online)[:MAX_OFFLINE]

    async def _wait_until_unlisted(self, name: str, peers: set[str]) -> None:
        """Wait briefly until the records of `peers`, and so `pxd list`, no longer show a model."""
        with trio.move_on_after(SHOWN_WITHIN_S):
            while peers.intersection(self._find_holders(name)):
                await self._cluster.changed.event.wait()

    async def _check_removable(self, removal: Removal) -> list[str]:
        """Return the members that agree to a removal. Raise `ChoiceError` if one uses the model."""
        live = [peer for peer, member in self._cluster.members.items() if member.is_live]
        replies = await self._call_all(live, CHECK, removal, CHECK_TIMEOUT_S)
        for peer, reply in replies.items():
            if isinstance(reply, CallFailed) and reply.code == "in_use":
                message = f"{removal.model} is in use on {self._cluster.name_of(peer)}: {reply}"
                raise ChoiceError("in_use", message)
        return [peer for peer in live if isinstance(replies[peer], _DeleteReply)]

    def _resolve_model(self, requested_name: str) -> str:
        """Return the exact name of a stored, downloading or pinned model. Raises `ChoiceError`."""
        cluster = self._cluster
        known = self._collect_model_sources()
        name = match_model_name(requested_name, known)
        if name is None:
            # Do not follow an alias: users of Ollama expect `rm` to remove only that name.
            model = resolve_alias(cluster, requested_name)
            if model != requested_name:
                remedy = f"`pxd set {model} --unalias {requested_name}` removes the alias"
                raise ChoiceError("bad_alias", f"{requested_name} is an alias of {model}; {remedy}")
            suggestions = suggest_names(requested_name, known)
            message = f"no machine has a model named {requested_name!r}; {suggestions}"
            raise ChoiceError("unknown_model", message)
        return name

    def _collect_model_sources(self) -> dict[str, str]:
        """Map each model's name to its source, such as a hub id. Users may type either.

        Where sources differ, a pinned model's wins over a stored copy's, and that over a pull's.
        """
        cluster = self._cluster
        # `sources_of` lists this node's source first.
        sources = {name: cluster.sources_of(name)[0] for name in self._downloads.names}
        for member in cluster.members.values():
            for download in member.record.downloads:
                sources.setdefault(download.model, download.model)
            for stored in member.record.models:
                sources[stored.name] = stored.source or stored.name
        return sources | served_models(cluster.choice)

    def _find_holders(self, name: str) -> list[str]:
        """Return the members, including offline ones, whose records list the model."""
        return [
            peer
            for peer, member in self._cluster.members.items()
            if any(stored.name == name for stored in member.record.models)
        ]

    def _describe_removal(self, peer: str, reply: _DeleteReply | NetworkError) -> RemovedCopy:
        name = self._cluster.name_of(peer)
        if isinstance(reply, NetworkError):
            return RemovedCopy(node=peer, name=name, error=str(reply) or "it is not responding")
        return RemovedCopy(node=peer, name=name, freed=reply.freed, left=list(reply.left))

    def _refuse_if_pinned(self, name: str) -> None:
        choice = self._cluster.choice
        if name in choice.names:
            raise ChoiceError("in_use", f"{name} is pinned; `pxd stop {name}` first")

    def _refuse_if_being_replaced(self, name: str) -> None:
        """Refuse a model that was unpinned in favor of another, and serves until that is ready."""
        model = self._cluster.get_model_plan(name)
        # `outgoing` also names models that stopped long ago, and may be back on demand.
        was_replaced = name in self._cluster.choice.outgoing
        is_kept_loaded = model is not None and not model.on_demand and model.state != "stopped"
        if was_replaced and is_kept_loaded:
            message = f"{name} stays loaded until its replacement is ready; `pxd stop {name}` first"
            raise ChoiceError("in_use", message)

    async def _unload(self, name: str) -> None:
        """Have the model unloaded, and wait until no node runs it. Raises `ChoiceError`."""
        cluster = self._cluster

        def is_loaded() -> bool:
            stages = (stage for record in cluster.live_records() for stage in record.stages)
            return cluster.get_model_plan(name) is not None or any(
                stage.model == name for stage in stages
            )

        self._refuse_if_being_replaced(name)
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
        self,
        peers: list[str],
        method: Method[Removal, _DeleteReply],
        removal: Removal,
        timeout: float,
    ) -> dict[str, _DeleteReply | NetworkError]:
        """Call all `peers` in parallel, and return the reply or the error of each."""
        replies: dict[str, _DeleteReply | NetworkError] = {}

        async def ask(peer: str) -> None:
            try:
                reply = await self._network.call(peer, method, removal, timeout=timeout)
                replies[peer] = reply
            except NetworkError as error:
                replies[peer] = error

        async with trio.open_nursery() as nursery:
            for peer in peers:
                nursery.start_soon(ask, peer)
        return replies

    async def _serve_check(self, _peer: str, removal: Removal) -> _DeleteReply:
        try:
            self._downloads.check_not_in_use(removal.model)
        except ChoiceError as error:
            raise CallFailed(error.code, str(error)) from error
        return _DeleteReply()

    async def _serve_delete(self, peer: str, removal: Removal) -> _DeleteReply:
        if not self._rate_limit.take(trio.current_time()):
            raise CallFailed("too-often", "too many requests; try again shortly")
        try:
            freed, left = await self._delete_here(removal.model)
        except ChoiceError as error:
            raise CallFailed(error.code, str(error)) from error
        if freed:
            log.warning("%s removed %s from this node", self._cluster.name_of(peer), removal.model)
        return _DeleteReply(freed, tuple(path[:MAX_NAME] for path in left[:MAX_LEFTOVER_PATHS]))

    async def _delete_here(self, name: str) -> RemovalResult:
        self._refuse_if_pinned(name)
        self._served_models.stop_preparing(name)
        freed, left = await self._downloads.remove(name)
        freed += await trio.to_thread.run_sync(delete_model, self._kv_offload, name)
        return RemovalResult(freed, left)

    async def run(self) -> None:
        """Carry out the removals that this node has missed, until cancelled."""
        cluster = self._cluster
        # An entry goes on listing this node after the deletion, so remember which are done.
        done: set[RevisionEntry] = set()
        while True:
            changed = cluster.changed.event
            missed = {
                entry for entry in cluster.model_settings.revisions if cluster.me in entry.offline
            }
            for removal in missed - done:
                try:
                    await self._delete_here(removal.model)
                    done.add(removal)
                except ChoiceError as error:
                    log.info("%s is not removed here yet: %s", removal.model, error)
            done &= missed  # Forget the entries that the settings have dropped.
            if done == missed:
                await changed.wait()
            else:
                await trio.sleep(RETRY_S)
