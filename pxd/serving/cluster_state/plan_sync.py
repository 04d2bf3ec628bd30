"""Gives every node the same plan: the leader pushes it, and nodes that missed it pull it.

Plans are ordered by their *epoch*. Each node publishes the epoch of its plan in its gossiped
record, which is how others notice that they are behind. After a network partition, members may hold
*diverged* plans from another leader. The leader fetches these, to merge them into its next plan.
"""

import logging
from collections.abc import Callable

import trio

from pxd.cluster.diverged_plans import MERGE_TIMEOUT_S, can_merge, diverged_members
from pxd.cluster.plan_acceptance import (
    can_adopt_plan,
    find_peer_with_newer_plan,
    find_plan_error,
    is_epoch_credible,
    may_push,
)
from pxd.cluster.plans import Epoch, Plan, PlanStore
from pxd.p2p.network import Method, Network, NetworkError
from pxd.serving.cluster_state.view import Cluster

log = logging.getLogger(__name__)

PUSH_TIMEOUT_S = 2.0
"""How long the leader's next plan waits for a frozen node, which pulls the plan later."""
PULL_TIMEOUT_S = 5.0
PULL_RETRY_S = 1.0

PUSH: Method[Plan, Epoch | None] = Method("plan.push", Plan, Epoch | None)  # type: ignore[arg-type]
PULL: Method[None, Plan | None] = Method("plan.pull", type(None), Plan | None)  # type: ignore[arg-type]


class PlanSync:
    """Holds the plan with the greatest epoch among those that apply to this node.

    `on_plan_adopted` is called with every plan that replaces the held one, including this node's
    own.
    """

    def __init__(
        self, network: Network, cluster: Cluster, on_plan_adopted: Callable[[Plan], None]
    ) -> None:
        self._network = network
        self._cluster = cluster
        self._on_plan_adopted = on_plan_adopted
        self._store = PlanStore()
        self._may_be_behind = trio.Event()
        """Wakes `run` when a member may have a later plan."""
        self._last_unreachable_peer = ""
        """The peer of the last failed pull, if any. Others are preferred to it."""
        self._refused_epoch: Epoch | None = None
        """The epoch of the last plan that was refused, so that it is not pulled again."""
        network.serve(PUSH, self._serve_push)
        network.serve(PULL, self._serve_pull)

    def forget(self) -> None:
        """Drop the held plan, because this node moves to a cluster that has its own."""
        self._store = PlanStore()
        self._cluster.plan = None
        self._cluster.update(plan=None)

    def offer(self, plan: Plan) -> bool:
        """Put `plan` in force if it is later than the held one, and return whether it was."""
        if not self._store.update_if_newer(plan):
            return False
        self._cluster.plan = plan
        log.debug("plan %s is in force", plan.epoch)
        self._on_plan_adopted(plan)
        return True

    async def _serve_push(self, peer: str, plan: Plan) -> Epoch | None:
        """Consider a pushed plan, and reply with the epoch that is in force here afterwards."""
        if not may_push(peer, plan, self._cluster.members):
            log.warning("refused plan %s from %s, which is not its author", plan.epoch, peer)
        else:
            self._adopt_if_valid(peer, plan)
        return self._store.epoch

    def _adopt_if_valid(self, peer: str, plan: Plan) -> None:
        """Accept a plan sent by another node, if it makes sense."""
        if not self._is_credible(plan.epoch):
            log.info("refused plan %s from %s: its epoch is impossible", plan.epoch, peer)
        elif problem := find_plan_error(plan):
            log.warning("refused plan %s from %s: %s", plan.epoch, peer, problem)
            self._refused_epoch = plan.epoch
        elif not can_adopt_plan(self._cluster.me, plan, self._store.epoch):
            log.debug("plan %s was made without this machine; the leader will merge it", plan.epoch)
            self._refused_epoch = plan.epoch
        else:
            self.offer(plan)

    async def _serve_pull(self, _peer: str, _request: None) -> Plan | None:
        return self._store.plan

    async def publish(self, plan: Plan) -> None:
        """Accept this node's own plan and send it to every live member. Others will pull it."""
        if not self.offer(plan):
            return
        async with trio.open_nursery() as nursery:
            for peer, member in self._cluster.members.items():
                if member.state == "alive" and peer != self._network.peer_id:
                    nursery.start_soon(self._push, peer, plan)

    async def _push(self, peer: str, plan: Plan) -> None:
        try:
            peer_epoch = await self._network.call(peer, PUSH, plan, timeout=PUSH_TIMEOUT_S)
        except NetworkError as error:
            log.info("could not push plan %s to %s (it will pull it): %s", plan.epoch, peer, error)
            return
        if peer_epoch is not None and peer_epoch > plan.epoch:
            self._may_be_behind.set()

    def on_change(self) -> None:
        """Check whether a member's record shows a later plan."""
        if self._peer_with_later_plan() is not None:
            self._may_be_behind.set()

    def _peer_with_later_plan(self) -> str | None:
        """Return a member that holds a later plan, if there is one."""
        current_epoch = self._store.epoch
        members = self._cluster.members
        refused = self._refused_epoch
        return find_peer_with_newer_plan(
            current_epoch, members, self._last_unreachable_peer, refused, self._is_credible
        )

    def _is_credible(self, epoch: Epoch) -> bool:
        cluster = self._cluster
        return is_epoch_credible(epoch, cluster.me, cluster.leader_term, cluster.max_stamp)

    async def fetch_diverged(self) -> tuple[Plan, ...]:
        """Fetch the plans that the leader has to merge with its own, and wait for the records of
        their members. Usually there are none, and this returns at once."""
        cluster = self._cluster
        fetched: dict[Epoch, Plan] = {}
        with trio.move_on_after(MERGE_TIMEOUT_S):
            while cluster.leader_term:
                changed = cluster.changed.event
                holders = self._find_diverged_holders()
                if can_merge(holders, fetched, cluster.me, cluster.leader_term, cluster.members):
                    break
                missing = sorted(holders.keys() - fetched.keys())
                for epoch in missing:
                    plan = await self._pull(holders[epoch])
                    if (
                        plan is not None
                        and self._may_exist(plan.epoch)
                        and not find_plan_error(plan)
                    ):
                        fetched[epoch] = plan
                    else:
                        await trio.sleep(PULL_RETRY_S)
                if not missing:
                    await changed.wait()
        return tuple(fetched.values())

    def _find_diverged_holders(self) -> dict[Epoch, str]:
        """Return the member to ask for each diverged plan."""
        holders: dict[Epoch, str] = {}
        for peer, epoch in diverged_members(self._store.plan, self._cluster.members).items():
            needs_holder = epoch not in holders or holders[epoch] == self._last_unreachable_peer
            if self._may_exist(epoch) and needs_holder:
                holders[epoch] = peer
        return holders

    def _may_exist(self, epoch: Epoch) -> bool:
        """Like `_is_credible`, but a member may also hold an earlier plan of this leader."""
        current_epoch = self._store.epoch
        return (current_epoch is not None and epoch <= current_epoch) or self._is_credible(epoch)

    async def _pull(self, peer: str) -> Plan | None:
        """Return the plan that `peer` holds; None if it has none or does not answer."""
        try:
            return await self._network.call(peer, PULL, None, timeout=PULL_TIMEOUT_S)
        except NetworkError as error:
            log.info("could not pull a plan from %s: %s", peer, error)
            self._last_unreachable_peer = peer
            return None

    async def run(self) -> None:
        """Fetch the plan whenever a member's record shows a later one than this node holds."""
        while True:
            await self._may_be_behind.wait()
            self._may_be_behind = trio.Event()
            source = self._peer_with_later_plan()
            if source is None:
                continue
            plan = await self._pull(source)
            if plan is None:
                await trio.sleep(PULL_RETRY_S)
                self._may_be_behind.set()
            else:
                self._adopt_if_valid(source, plan)
