"""Lets a node leave without interrupting service: others take over before it stops.

The node's record says that it is leaving. The leader, by then another node, makes a plan without
it, in which its pipelines retire like those of a drained node; see `pxd.control.rollout`. Nobody
takes over from a node that restarts.

The node waits, in this order, for other nodes to take over, for its own clients' requests, and for
its KV cache to reach the disk. Each `_describe_*` function returns a text that completes "waiting
for ...", or an empty one if there is nothing to wait for.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

import trio

from pxd.bounds import MAX_REASON
from pxd.cluster.pipeline_status import Members, pipeline_status
from pxd.cluster.plans import ModelPlan, PipelinePlan, Plan
from pxd.cluster.records import ShutdownWait
from pxd.control.rollout import is_replaced
from pxd.machine.process.notify import notify_systemd
from pxd.serving.cluster_state.view import ChangeSignal, Cluster
from pxd.serving.requests.generation import NotReady
from pxd.settings import DEFAULT_LEAVE_TIMEOUT_S

log = logging.getLogger(__name__)

CLIENTS_GRACE_S = 2.0
"""How long this node's clients have to finish if no other node stays to serve them, unless the
owner has raised `--leave-timeout`."""
RETRY_AFTER_S = 5
MAX_SHUTDOWN_S = 38.0
"""Until when a node may save its KV cache. It then has to exit, as services kill it at 45 s. A
`--leave-timeout` above the default adds to both."""
EXIT_S = 7.0
"""How long a node may take to exit once it waits for nothing."""


class ActiveRequests:
    """Counts the requests of this node's clients, which a leaving node lets finish."""

    def __init__(self, changed: ChangeSignal) -> None:
        self.count = 0
        self._changed = changed
        self._is_refusing = False
        self._must_end = trio.Event()

    @contextmanager
    def request(self) -> Iterator[None]:
        """Count a request while it runs. Raises `NotReady` once this node refuses new ones."""
        if self._is_refusing:
            raise _leaving_error()
        self.count += 1
        try:
            yield
        finally:
            self.count -= 1
            self._changed.notify()

    def refuse_new(self) -> None:
        """Take no new requests from now on."""
        self._is_refusing = True

    def abort_running(self) -> None:
        """End the requests that still run."""
        self._must_end.set()

    async def wait_for_abort(self) -> NotReady:
        """Wait until running requests must end, and return the error for their clients."""
        await self._must_end.wait()
        return _leaving_error()


def _leaving_error() -> NotReady:
    return NotReady("pxd is stopping here; try again later, or use another machine", RETRY_AFTER_S)


class GracefulShutdown:
    """Prepares this node to leave, once, and waits for others for at most `limit` seconds.

    Its record says what it is waiting for.
    """

    def __init__(self, cluster: Cluster, clients: ActiveRequests, limit: float) -> None:
        self._handover_s = limit
        extra_s = max(0.0, limit - DEFAULT_LEAVE_TIMEOUT_S)
        self._last_node_s = limit if extra_s else min(limit, CLIENTS_GRACE_S)
        self.timeout_s = MAX_SHUTDOWN_S + extra_s if limit else 0.0
        """The longest that `prepare` takes."""
        self._cluster = cluster
        self._clients = clients
        self._wait_scope = trio.CancelScope()

    @property
    def waits_for(self) -> str:
        wait = self._cluster.record.shutdown_wait
        return wait.what if wait else ""

    def hurry(self) -> None:
        """Stop waiting for other nodes."""
        self._wait_scope.cancel()

    async def prepare(self) -> None:
        """Return when other nodes have taken over and the KV is on disk, or after `timeout_s`.

        Requests that still run then end with an error.
        """
        self._cluster.update(departure=self._cluster.record.departure or "stop")
        self._wait_scope.deadline = trio.current_time() + self.timeout_s
        with self._wait_scope:
            await self._wait_for_handovers_and_clients()
            self._end_requests()
            await self._wait_for_offload()
        if self._wait_scope.cancelled_caught:
            log.warning("stopped waiting for %s", self.waits_for or "others")
        self._cluster.update(shutdown_wait=None)
        self._end_requests()

    async def _wait_for_handovers_and_clients(self) -> None:
        """Wait for other nodes, then for clients."""
        cluster = self._cluster
        began = trio.current_time()
        limit_s = self._handover_s
        with trio.move_on_after(self._handover_s) as grace_scope:
            while True:
                changed = cluster.changed.event
                pending = describe_pending_handovers(cluster.me, cluster.plan, cluster.members)
                if not pending:
                    self._clients.refuse_new()
                    pending = _describe_pending_requests(self._clients.count)
                if not pending:
                    return
                if not _another_node_stays(cluster.me, cluster.members):
                    limit_s = self._last_node_s
                    grace_scope.deadline = began + limit_s
                self._report_waiting(pending, limit_s)
                await changed.wait()
        log.warning("stopped waiting for %s; see `pxd config leave-timeout`", self.waits_for)

    async def _wait_for_offload(self) -> None:
        """Wait until the KV cache is on disk. A hybrid model cannot use a partial copy."""
        while self._is_offloading():
            changed = self._cluster.changed.event
            self._report_waiting("its conversations to be saved to disk", self.timeout_s)
            await changed.wait()

    def _is_offloading(self) -> bool:
        """Every stage writes its own layers, but only a pipeline's head knows what is left."""
        pipelines = {stage.pipeline for stage in self._cluster.record.stages}
        heads = (head for record in self._cluster.live_records() for head in record.heads)
        return any(head.offloading and head.pipeline in pipelines for head in heads)

    def _end_requests(self) -> None:
        self._clients.refuse_new()
        self._clients.abort_running()

    def _report_waiting(self, pending: str, limit_s: float) -> None:
        wait = ShutdownWait(pending[:MAX_REASON], limit_s)
        if wait != self._cluster.record.shutdown_wait:
            log.info("leaving; waiting for %s, for at most %g s in all", pending, limit_s)
            notify_systemd(f"STATUS=leaving; waiting for {pending}")
            self._cluster.update(shutdown_wait=wait)


def describe_pending_handovers(node_id: str, plan: Plan | None, members: Members) -> str:
    """Say what other nodes must still do to take over from `node_id`; empty if nothing, or if no
    other node stays."""
    if (
        plan is None
        or members[node_id].record.departure == "restart"
        or not _another_node_stays(node_id, members)
    ):
        return ""
    return ", ".join(
        filter(None, (_describe_model_handover(node_id, model, members) for model in plan.models))
    )


def _describe_model_handover(node_id: str, model: ModelPlan, members: Members) -> str:
    if _is_serving(node_id, model.pipelines, members):
        return f"a plan for {model.name} without this machine"
    if not _is_serving(node_id, model.retiring, members):
        return ""
    if model.state == "waiting" and not model.pipelines:
        # The others cannot serve it without this node.
        return ""
    if is_replaced(model, members):
        return f"requests for {model.name} to finish or move"
    return f"others to load {model.name}"


def _is_serving(node_id: str, pipelines: tuple[PipelinePlan, ...], members: Members) -> bool:
    """Whether `node_id` is part of a pipeline that serves."""
    return any(
        pipeline_status(pipeline, members).is_loaded
        for pipeline in pipelines
        if node_id in pipeline.nodes
    )


def _another_node_stays(node_id: str, members: Members) -> bool:
    """Whether there is another node that is not about to leave as well."""
    return any(
        member.is_live and not member.record.is_leaving
        for peer, member in members.items()
        if peer != node_id
    )


def _describe_pending_requests(count: int) -> str:
    if not count:
        return ""
    requests = "a request" if count == 1 else f"{count} requests"
    return f"{requests} from its own clients to finish"
