"""Fetches the model descriptions that `reconcile` asks for, while the leader keeps planning.

This needs an executor, so a new plan may have to shrink the KV caches to free memory for it.

A description (`ModelSpec`) tells the planner a model's sizes, and whether an executor supports it.
Nodes with different software may differ in that, so each `SpecQuery` names a model and a kind of
software. The leader runs one task per query, which asks nodes that have this software.
"""

from collections.abc import Collection

import msgspec
import trio

from pxd.bounds import MAX_REASON
from pxd.cluster.causes import Support
from pxd.cluster.model_spec import ModelSpec
from pxd.control.inputs import nodes_by_software
from pxd.control.snapshot import SpecQuery
from pxd.executors.protocol import ExecutorDied, ExecutorError
from pxd.executors.worker_process import MAX_DESCRIBE_S
from pxd.models.errors import ModelError
from pxd.p2p.network import CallFailed, Method, Network, NetworkError, PeerUnreachable
from pxd.serving.cluster_state.view import Cluster
from pxd.serving.model_manager.specs import ModelSpecs, sort_by_last_check

GOSSIP_WAIT_S = 10.0
"""How long a node that is asked waits to hear of the model from the others' records."""
ASK_TIMEOUT_S = 2 * MAX_DESCRIBE_S + GOSSIP_WAIT_S
"""A node may describe the model with two executors."""
RETRY_S = 30.0
UNREACHABLE_S = 5.0
"""For how long a node that cannot be reached may just have died, or be about to reconnect."""
MAX_NODES_PER_QUERY = 3
"""How many nodes try in turn. Each may have to fetch files for that."""


class _Describe(msgspec.Struct, frozen=True):
    query: SpecQuery
    is_held: bool
    """Whether the asker knows of a node that offers the model's files."""


DESCRIBE: Method[_Describe, ModelSpec] = Method("model.describe", _Describe, ModelSpec, limit=4096)


class Describer:
    """Answers the leader's queries and, on the leader, sends them. `specs` are the answers."""

    def __init__(self, network: Network, cluster: Cluster, models: ModelSpecs) -> None:
        self._network = network
        self._cluster = cluster
        self._models = models
        self.specs: dict[SpecQuery, ModelSpec] = {}
        self._query_scopes: dict[SpecQuery, trio.CancelScope] = {}
        """The cancel scope of each query's task. It stays here after the task has finished."""
        network.serve(DESCRIBE, self._serve)

    async def run(self, *, task_status: "trio.TaskStatus[None]") -> None:
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            try:
                await trio.sleep_forever()
            finally:
                self._query_scopes.clear()

    @property
    def is_partly_answered(self) -> bool:
        """Whether some queries are answered, and others not yet."""
        return bool(self.specs and self._query_scopes.keys() - self.specs.keys())

    def set_queries(self, queries: Collection[SpecQuery]) -> None:
        """Keep asking for answers to `queries`, and cancel and forget all other queries."""
        self.specs = {query: spec for query, spec in self.specs.items() if query in queries}
        for query in self._query_scopes.keys() - {*queries}:
            self._query_scopes.pop(query).cancel()
        settled = {query for query, spec in self.specs.items() if _is_final(spec)}
        for query in {*queries} - self._query_scopes.keys() - settled:
            self._query_scopes[query] = trio.CancelScope()
            self._nursery.start_soon(self._retry_query, query, self._query_scopes[query])

    async def _retry_query(self, query: SpecQuery, scope: trio.CancelScope) -> None:
        """Ask until a node has described or refused the model. Try again after `RETRY_S`, or as
        soon as other nodes could answer or have the files."""
        with scope:
            previous_candidates: object = None
            while True:
                candidates = self._snapshot_candidates(query)
                spec = await self._query_nodes(
                    query, is_first_try=candidates != previous_candidates
                )
                previous_candidates = candidates
                # Do not store an answer if `set_queries` has dropped the query meanwhile.
                await trio.lowlevel.checkpoint_if_cancelled()
                if spec is not None:
                    self.specs[query] = spec
                    self._cluster.changed.notify()
                    if _is_final(spec):
                        return
                with trio.move_on_after(RETRY_S if spec else UNREACHABLE_S):
                    while self._snapshot_candidates(query) == candidates:
                        await self._cluster.changed.event.wait()
                    self.specs.pop(query, None)  # That failure says nothing about the new nodes.
                    self._cluster.changed.notify()

    def _snapshot_candidates(self, query: SpecQuery) -> object:
        """Return a value that changes when other nodes can answer, or have the model's files."""
        return self._find_candidates(query), self._models.holders(query.model)

    def _find_candidates(self, query: SpecQuery) -> list[str]:
        """Return the alive nodes that have the software, first those that know the answer."""
        members = self._cluster.members
        records = nodes_by_software(members).get(query.software, [])
        alive = (record.id for record in records if members[record.id].state == "alive")
        return sort_by_last_check(self._cluster, query.model, alive)

    async def _query_nodes(self, query: SpecQuery, *, is_first_try: bool) -> ModelSpec | None:
        """Ask up to `MAX_NODES_PER_QUERY` nodes in turn, and return the first valid description.

        If all fail, the result is a `no-answer` spec. It is None if nobody could be reached and
        membership has yet to tell why: that says nothing about the model, so its requests keep
        waiting.
        """
        problems = []
        for node in self._find_candidates(query)[:MAX_NODES_PER_QUERY]:
            try:
                spec = await self._query_node(node, query)
            except (NetworkError, ModelError, ExecutorDied, OSError) as error:
                may_just_have_died = is_first_try and isinstance(error, PeerUnreachable)
                if not may_just_have_died:
                    problems.append(str(error))
                continue
            # A refusal has no sizes to check, so it is not `is_known`.
            is_valid = spec.cost.is_consistent or not spec.is_known
            if is_valid and [support.software for support in spec.support] == [query.software]:
                return spec
            problems.append(f"the description from {self._cluster.name_of(node)} is invalid")
        if not problems:
            return None
        return ModelSpec(support=(Support(query.software, "no-answer", problems[0][:MAX_REASON]),))

    async def _query_node(self, node: str, query: SpecQuery) -> ModelSpec:
        if node == self._cluster.me:
            return await self._describe(query)
        request = _Describe(query, self._is_offered(query.model))
        # Raised if `_cancel_when_offline` cancels the call.
        failure: NetworkError = PeerUnreachable("it is gone")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._cancel_when_offline, node, nursery.cancel_scope)
            try:
                return await self._network.call(node, DESCRIBE, request, timeout=ASK_TIMEOUT_S)
            except NetworkError as error:
                failure = error
            finally:
                nursery.cancel_scope.cancel()
        raise failure

    async def _cancel_when_offline(self, node: str, scope: trio.CancelScope) -> None:
        """Cancel `scope` once a node is gone, so that a frozen node need not time out first."""
        while (member := self._cluster.members.get(node)) and member.is_live:
            await self._cluster.changed.event.wait()
        scope.cancel()

    def _is_offered(self, name: str) -> bool:
        return any(member.record.can_send_model(name) for member in self._cluster.members.values())

    async def _serve(self, _peer: str, request: _Describe) -> ModelSpec:
        """Answer the leader's query, but only for a model that is pinned or that requests want."""
        name = request.query.model
        cluster = self._cluster

        def is_wanted() -> bool:
            return cluster.is_pinned(name) or cluster.is_on_demand(name)

        # The query may have overtaken the gossip about the model and about who has its files.
        with trio.move_on_after(GOSSIP_WAIT_S):
            while not is_wanted() or (request.is_held and not self._is_offered(name)):
                await cluster.changed.event.wait()
        if not is_wanted():
            raise CallFailed("unknown-model", "it does not know about this model yet")
        try:
            return await self._describe(request.query)
        except (ModelError, ExecutorDied, OSError) as error:
            raise CallFailed("not-described", str(error)) from error

    async def _describe(self, query: SpecQuery) -> ModelSpec:
        """Describe a model with this node's executor.

        An `ExecutorError` becomes a `refused` spec. Other errors of `ModelSpecs.spec` propagate.
        """
        software = self._cluster.record.software
        spec = await self._run_executor(query)
        # A late measurement may find an engine broken. The answer would then be wrong for the other
        # nodes that have the former software.
        if self._cluster.record.software != software:
            raise ModelError("its engines have changed meanwhile")
        return spec

    async def _run_executor(self, query: SpecQuery) -> ModelSpec:
        try:
            spec = await self._models.spec(query.model, query.options, query.revision)
        except ExecutorError as error:
            return ModelSpec(support=(Support(query.software, "refused", str(error)[:MAX_REASON]),))
        support = Support(query.software)
        if spec.has_vision_encoder and spec.why_no_images:
            support = Support(query.software, "text-only", spec.why_no_images.detail)
        return msgspec.structs.replace(spec, support=(support,))


def _is_final(spec: ModelSpec) -> bool:
    """Whether a node has described or refused the model, so that a retry is of no use."""
    # An answer has exactly one entry: that for the query's software.
    return spec.support[0].problem != "no-answer"
