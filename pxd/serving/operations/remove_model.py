"""Removes a model from all nodes. Those that are offline follow when they return.

A node is only told a model's name, and deletes only what pxd itself has stored for that name.
"""

import logging
import secrets
from collections.abc import Awaitable, Callable
from typing import Annotated

import msgspec
import trio

from pxd.cluster.model_choice import ChoiceError, served
from pxd.cluster.model_names import others
from pxd.cluster.plans import DRAFT_PREFIX
from pxd.cluster.token_bucket import TokenBucket
from pxd.identity import MAX_OFFLINE, Removal
from pxd.models.catalogue import asked_for
from pxd.p2p.network import CallFailed, Method, Network, NetworkError
from pxd.serving.cluster import Cluster
from pxd.serving.models.downloads import Downloads
from pxd.serving.models.name_resolution import resolve_alias
from pxd.serving.operations.served_models import ServedModels
from pxd.views.status_types import Removed, RemovedCopy
from pxd.wire import Count, Name

log = logging.getLogger("pxd.serving.remove")

UNLOAD_TIMEOUT_S = 90.0
"""How long to wait for running answers to end."""
CHECK_TIMEOUT_S, DELETE_TIMEOUT_S = 10.0, 120.0
SHOWN_WITHIN_S = 3.0
RETRY_S = 10.0
MAX_REMEMBERED = 64
MAX_LEFT = 4
CALLS_PER_S, CALLS_AT_ONCE = 2.0, 100.0
"""How often members may make this node write to its disk."""


class _Deleted(msgspec.Struct, frozen=True):
    freed: Count = 0
    left: Annotated[tuple[Name, ...], msgspec.Meta(max_length=MAX_LEFT)] = ()


CHECK: Method[Removal, _Deleted] = Method("model.removable", Removal, _Deleted)
"""Fails if `DELETE` would be refused."""
DELETE: Method[Removal, _Deleted] = Method("model.remove", Removal, _Deleted)


class ModelRemover:
    def __init__(
        self,
        network: Network,
        cluster: Cluster,
        downloads: Downloads,
        choices: ServedModels,
        unload: Callable[[str], Awaitable[object]],
    ) -> None:
        """`unload` has a model on demand unloaded once it is idle."""
        self._ask_to_unload = unload
        self._network = network
        self._cluster = cluster
        self._downloads = downloads
        self._choices = choices
        self._allowance = TokenBucket(CALLS_PER_S, CALLS_AT_ONCE)
        self._deleting = trio.Lock()
        network.serve(CHECK, self._check)
        network.serve(DELETE, self._delete)

    async def remove(self, asked: str) -> Removed:
        """Remove a model once its running answers have ended. Raises `ChoiceError`, and then
        nothing is deleted."""
        cluster, name = self._cluster, self._name_of(asked)
        self._refuse_chosen(name)
        await self._unload(name)
        removal = Removal(secrets.token_hex(8), name)
        live = [peer for peer, member in cluster.members.items() if member.live]
        checked = await self._ask_all(live, CHECK, removal, CHECK_TIMEOUT_S)
        for peer, answer in checked.items():
            if isinstance(answer, CallFailed) and answer.code == "in_use":
                raise ChoiceError(
                    "in_use", f"{name} is in use on {cluster.name_of(peer)}: {answer}"
                )
        online = [peer for peer in live if isinstance(checked[peer], _Deleted)]
        holders = self._holders(name)
        # Membership soon drops a machine that is offline, and then nobody knows what it stores.
        unknown = [peer for peer in cluster.node_names() if peer not in cluster.members]
        offline = tuple(peer for peer in (*holders, *unknown) if peer not in online)[:MAX_OFFLINE]
        removal = msgspec.structs.replace(removal, offline=offline)
        # Half a removal would be worse than none, so it goes on if the client leaves.
        with trio.CancelScope(shield=True):
            answers = await self._ask_all(online, DELETE, removal, DELETE_TIMEOUT_S)
            self._choices.forget_source(name)
        done = {peer for peer, answer in answers.items() if isinstance(answer, _Deleted)}
        with trio.move_on_after(SHOWN_WITHIN_S):
            while done & {*self._holders(name)}:
                await cluster.changed.event.wait()
        return Removed(
            model=name,
            copies=[
                self._copy(peer, answers[peer])
                for peer in sorted(online, key=cluster.name_of)
                if peer in holders or answers[peer] != _Deleted()
            ],
            offline=sorted(cluster.node_names().get(peer, peer) for peer in offline),
        )

    def _name_of(self, asked: str) -> str:
        cluster = self._cluster
        known = {name: cluster.sources_of(name)[0] for name in self._downloads.names}
        for record in (member.record for member in cluster.members.values()):
            known |= {
                each.model: each.model for each in record.downloads if each.model not in known
            }
            known |= {held.name: held.source or held.name for held in record.models}
        known |= served(cluster.choice)
        if (name := asked_for(asked, known)) is None:
            # In Ollama, removing a second name leaves the model.
            if (model := resolve_alias(cluster, asked)) != asked:
                remedy = f"`pxd models unset {model} --alias {asked}` removes the alias"
                raise ChoiceError("bad_alias", f"{asked} is an alias of {model}; {remedy}")
            message = f"no machine stores a model {asked!r}; {others(asked, known)}"
            raise ChoiceError("unknown_model", message)
        return name

    def _holders(self, name: str) -> list[str]:
        """Also the offline members, by their last records."""
        return [
            peer
            for peer, member in self._cluster.members.items()
            if any(held.name == name for held in member.record.models)
        ]

    def _copy(self, peer: str, answer: _Deleted | NetworkError) -> RemovedCopy:
        name = self._cluster.name_of(peer)
        if isinstance(answer, NetworkError):
            return RemovedCopy(node=peer, name=name, error=str(answer) or "it does not answer")
        return RemovedCopy(node=peer, name=name, freed=answer.freed, left=list(answer.left))

    def _refuse_chosen(self, name: str) -> None:
        choice = self._cluster.choice
        if name in choice.names:
            raise ChoiceError("in_use", f"{name} is pinned; `pxd models stop {name}` first")
        for model in (model for model in choice.names if choice.draft_of(model) == name):
            message = f"{name} is a draft model; `pxd models use {model} --draft off` first"
            raise ChoiceError("in_use", message)

    async def _unload(self, name: str) -> None:
        """Wait until no node runs the model. Raises `ChoiceError`."""
        cluster = self._cluster

        def is_loaded() -> bool:
            stages = (stage for record in cluster.live_records() for stage in record.stages)
            own = (stage for stage in stages if not stage.pipeline.startswith(DRAFT_PREFIX))
            return cluster.planned(name) is not None or any(stage.model == name for stage in own)

        model = cluster.planned(name)
        if model and model.on_demand:
            await self._ask_to_unload(name)
        elif model and model.state != "stopped" and name in cluster.choice.outgoing:
            message = f"{name} stays until its successor is loaded; `pxd models stop {name}` first"
            raise ChoiceError("in_use", message)
        with trio.move_on_after(UNLOAD_TIMEOUT_S):
            while is_loaded():
                await cluster.changed.event.wait()
            return
        message = f"{name} is still in use, so nothing is deleted; try again when its answers end"
        raise ChoiceError("in_use", message)

    async def _ask_all(
        self, peers: list[str], method: Method[Removal, _Deleted], removal: Removal, timeout: float
    ) -> dict[str, _Deleted | NetworkError]:
        answers: dict[str, _Deleted | NetworkError] = {}

        async def ask(peer: str) -> None:
            try:
                answer = await self._network.call(peer, method, removal, timeout=timeout)
                answers[peer] = answer
            except NetworkError as error:
                answers[peer] = error

        async with trio.open_nursery() as nursery:
            for peer in peers:
                nursery.start_soon(ask, peer)
        return answers

    async def _check(self, _peer: str, removal: Removal) -> _Deleted:
        try:
            self._downloads.refuse_in_use(removal.model)
        except ChoiceError as error:
            raise CallFailed(error.code, str(error)) from error
        return _Deleted()

    async def _delete(self, peer: str, removal: Removal) -> _Deleted:
        if not self._allowance.take(trio.current_time()):
            raise CallFailed("too-often", "it was asked too often just now")
        cluster, name = self._cluster, removal.model
        async with self._deleting:
            # Several members tell a node that returns, perhaps after the model was pulled again.
            if any(each.id == removal.id for each in cluster.state.removals):
                return _Deleted()
            try:
                self._refuse_chosen(name)
                self._choices.stop_preparing(name)
                freed, left = await self._downloads.remove(name)
                if removal.offline:
                    kept = (*cluster.state.removals, removal)[-MAX_REMEMBERED:]
                    await cluster.save(removals=kept)
            except ChoiceError as error:
                raise CallFailed(error.code, str(error)) from error
            except OSError as error:
                raise CallFailed("storage", f"it cannot save that: {error}") from error
        if freed:
            log.warning("%s is deleted here, on the word of %s", name, cluster.name_of(peer))
        return _Deleted(freed, tuple(path[:512] for path in left[:MAX_LEFT]))

    async def run(self) -> None:
        """Pass removals on to the nodes that missed them, until cancelled."""
        while True:
            event, done = self._cluster.changed.event, True
            for removal in self._cluster.state.removals:
                done &= await self._pass_on(removal)
            await (event.wait() if done else trio.sleep(RETRY_S))

    async def _pass_on(self, removal: Removal) -> bool:
        """Tell the nodes that have returned. Returns False if that has to be tried again."""
        members, me = self._cluster.members, self._cluster.me
        back = [p for p in removal.offline if p != me and p in members and members[p].live]
        if not back:
            return True
        files = {
            peer: held.fingerprint
            for peer, member in members.items()
            for held in member.record.models
            if held.name == removal.model
        }
        # People may have fetched it again, or have given its name to another model.
        again = {files[peer] for peer in files if peer not in removal.offline}
        if again:
            # Neither a node nor a download that has just started tells its files at once.
            back = [peer for peer in back if peer in files and "" not in again]
        asked = [peer for peer in back if files.get(peer) not in again]
        answers = await self._ask_all(asked, DELETE, removal, DELETE_TIMEOUT_S)
        told = {peer for peer in back if not isinstance(answers.get(peer), NetworkError)}
        try:
            await self._note_told(removal, told)
        except OSError as error:
            log.error("cannot note where %s is removed: %s", removal.model, error)
            return False
        return len(told) == len(back)

    async def _note_told(self, removal: Removal, told: set[str]) -> None:
        """The removal itself is kept, so that it is never carried out twice. Raises `OSError`."""
        if told:
            offline = tuple(peer for peer in removal.offline if peer not in told)
            rest = msgspec.structs.replace(removal, offline=offline)
            async with self._deleting:
                kept = (rest if each == removal else each for each in self._cluster.state.removals)
                await self._cluster.save(removals=tuple(kept))
