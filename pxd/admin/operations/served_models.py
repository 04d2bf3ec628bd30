"""Pins and unpins models.

The set of pinned models is the *choice*. It is replicated with the models' settings.
The *startup model* is the one named when this node started. It is pinned once the node has found
its cluster, and the model's files are prepared.

A pinned model stays loaded without requests. An *outgoing* one is being replaced, and is pinned
again if its replacement fails. A model's *source* is where its files come from, such as a Hugging
Face id or a path. `requested` is a name or a source, as the user typed it.
"""

import logging
import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial

import msgspec
import trio

from pxd import identity
from pxd.admin.operations.replicated_state import AccessError
from pxd.api_types.operations import (
    ModelChoiceResult,
    explain_rejected_change,
)
from pxd.cluster.model_choice import (
    ChoiceError,
    ModelChoice,
    pin_model,
    unpin_model,
)
from pxd.cluster.model_names import shortest_unique_name
from pxd.cluster.model_settings import SettingsEntry, SettingsTable
from pxd.control.switch import end_switch
from pxd.executors.protocol import ExecutorDied, ExecutorError
from pxd.models.errors import ModelError
from pxd.serving.cluster_state.view import Cluster
from pxd.serving.model_manager.manager import ModelManager
from pxd.serving.model_manager.shared_loads import find_load
from pxd.settings import DEMO_MODEL
from pxd.store.threads import in_thread

log = logging.getLogger(__name__)

SETTLE_S = 20.0
"""How long a command waits for this node to find its cluster. Clients must wait longer."""
NAMES_TIMEOUT_S = 10.0
NEXT_PLAN_S = 5.0
"""How long a new pin waits for a plan that no longer has the model's earlier failure."""
SAVE_AGAIN_S = 10.0
"""How soon to retry storing the state, however often it changes meanwhile."""
# The first and the longest pause before the startup model is tried again.
RETRY_S = 30.0
MAX_RETRY_S = 3600.0


class ServedModels:
    """Changes the pinned models. `requested` is the startup model."""

    def __init__(
        self,
        cluster: Cluster,
        manager: ModelManager,
        requested: str | None,
        change_settings: Callable[[Callable[[SettingsTable], SettingsTable]], Awaitable[object]],
    ) -> None:
        self._change_settings = change_settings
        self._cluster = cluster
        self._model_manager = manager
        self._startup_model = requested or cluster.state.asked
        """None once that model is pinned, or the user has chosen something else."""
        self._found_cluster = trio.Event()
        """Set once this node has found its cluster."""
        self._startup_scope = trio.CancelScope()
        """Cancels `_pin_startup_model`."""
        self._num_replacing = 0
        """How many commands are preparing a model that is to be the only one."""

    @property
    def _table(self) -> SettingsTable:
        return self._cluster.model_settings

    def on_change(self) -> None:
        """Take over the model last used from the members' records, and notice the cluster."""
        record = self._cluster.record
        if record.seniority > 0:
            self._found_cluster.set()
        last_used = self._cluster.last_used
        if last_used > record.last_used:
            self._cluster.update(last_used=last_used)

    def _forget_startup_model(self) -> None:
        if self._startup_model is not None:
            self._startup_model = None
            self._startup_scope.cancel()
            self._cluster.report_problem("model", "")
            self._publish_preparing()
            self._cluster.changed.notify()

    def _publish_preparing(self) -> None:
        """Publish whether requests that name no model should wait for one being prepared."""
        self._cluster.update(
            prepares_model=self._startup_model is not None or self._num_replacing > 0
        )

    @contextmanager
    def _hold_default_requests(self, *, enabled: bool) -> Iterator[None]:
        """If `enabled`, keep requests that name no model from getting another during the block."""
        if enabled:
            self._num_replacing += 1
        self._publish_preparing()
        try:
            yield
        finally:
            if enabled:
                self._num_replacing -= 1
            self._publish_preparing()

    async def pin(
        self,
        requested: str,
        *,
        only: bool = False,
        trust_code: bool | None = None,
        hub_only: bool = False,
    ) -> ModelChoiceResult:
        """Prepare a model and pin it.

        Args:
            only: Unpin all other models.
            trust_code: Whether the model's remote code may run here. None changes nothing.
            hub_only: Ignore the models that other programs keep on this machine.

        Raises:
            ChoiceError: The model cannot be found or loaded, or the choice cannot be stored.
        """
        await self._wait_until_settled()
        manager = self._model_manager
        if only:  # An earlier pin must not arrive after this one.
            manager.pulls.cancel_lookups("pin")
        # A directory is only checked. Anything else may take an hour to fetch or make.
        is_local = requested == DEMO_MODEL or await in_thread(os.path.isdir, requested)
        with self._hold_default_requests(enabled=only and not is_local):
            notes: list[str] = []
            is_newly_trusted = trust_code and requested not in self._cluster.state.trusted
            try:
                if trust_code is not None:
                    await self._set_code_trust(requested, trust=trust_code)
                name = await manager.choose(requested, notes, hub_only=hub_only)
                left_out = (await manager.variants.config(self._table.model_of(name))).left_out
            except (ModelError, ExecutorError, ExecutorDied, OSError) as error:
                if is_newly_trusted and requested in self._cluster.state.trusted:
                    await self._set_code_trust(requested, trust=False)
                message = f"{shortest_unique_name(requested)} cannot be loaded: {error}"
                raise ChoiceError("bad_model", " ".join((*notes, message))) from error
            if only:
                self._forget_startup_model()
            result = await self._apply(partial(pin_model, only=only), name, left_out, only=only)
        await self._wait_for_another_try(result.load)
        return msgspec.structs.replace(result, notes=tuple(notes))

    async def _wait_for_another_try(self, name: str) -> None:
        """Wait for the leader to hear of a new pin, or an old failure would seem its result."""
        with trio.move_on_after(NEXT_PLAN_S):
            while (cause := self._cluster.status(name).cause) and cause.code == "engine-failed":
                await self._cluster.changed.event.wait()

    async def _set_code_trust(self, source: str, *, trust: bool) -> None:
        """Store whether the code that comes with `source` may run on this node."""
        # A name can mean something else tomorrow, and other nodes have a say in that.
        if "/" not in source:
            raise ModelError("specify the Hugging Face ID or directory whose code you trust")
        trusted = set(self._cluster.state.trusted)
        if trust:
            trusted.add(source)
        else:
            trusted.discard(source)
        try:
            await self._cluster.save(trusted=tuple(sorted(trusted)))
        except OSError as error:
            raise ChoiceError("storage", explain_rejected_change(error)) from error

    async def stop(self, name: str) -> ModelChoiceResult:
        """Remove the pin of exactly that name. Raises `ChoiceError`."""
        await self._wait_until_settled()
        return await self._apply(unpin_model, name)

    def list_pins(self, name: str) -> list[str]:
        """List the pinned names that keep the load of `name`, which may be among them."""
        pins = (*self._table.pinned.names, *self._table.pinned.outgoing)
        sharing = self._table.list_sharing(name)
        return [pin for pin in pins if self._table.model_of(pin) in sharing]

    async def _wait_until_settled(self) -> None:
        """Wait until this node knows its cluster, whose choice it would miss otherwise."""
        with trio.move_on_after(SETTLE_S):
            # A node gets its seniority, its position in the join order, when it has settled.
            while self._cluster.record.seniority == 0:
                await self._cluster.changed.event.wait()
        if self._cluster.record.seniority == 0:
            message = "this machine is still looking for its cluster; try again in a few seconds"
            raise ChoiceError("not_settled", message)

    async def _apply(
        self,
        command: Callable[[ModelChoice, str], ModelChoice],
        model: str,
        left_out: tuple[str, ...] = (),
        *,
        only: bool = False,
    ) -> ModelChoiceResult:
        """Publish and store the choice that a `command` makes. With `only`, it also covers earlier
        pins that this node does not know of.

        It applies even if it cannot be stored: stopping a model is how one frees a full disk.
        """
        before = self._table.pinned

        def change(table: SettingsTable) -> SettingsTable:
            wanted = command(table.pinned, model)
            table = table.with_choice(self._cluster.now(), wanted, model, only=only)
            # Store even empty settings, or those of a node that joins later would apply.
            return (
                table.merge(SettingsTable((SettingsEntry(model),)))
                if model not in table.models
                else table
            )

        try:
            await self._change_settings(change)
        except AccessError as error:
            raise ChoiceError("storage", str(error)) from error
        choice = self._table.pinned
        changed = choice.names != before.names or model in before.outgoing
        if choice.names != before.names:
            log.info("pinned: %s", ", ".join(choice.names) or "no model")
        load = find_load(self._cluster, model) or self._table.model_of(model)
        options = self._cluster.options_of(load)
        outgoing = [*choice.outgoing] if model == choice.successor else []
        return ModelChoiceResult(
            model, list(choice.names), outgoing, changed, left_out, options, load=load
        )

    async def _pin_startup_model(self) -> None:
        """Prepare and pin the startup model. Report failures in the node's record, and retry."""
        pause = RETRY_S
        with self._startup_scope:
            self._publish_preparing()
            await self._found_cluster.wait()
            await self._wait_for_names()
            while (requested := self._startup_model) is not None:
                before = self._cluster.choice
                try:
                    name = await self._model_manager.choose_at_start(requested)
                    # Restarting with the same option must not stop models chosen since.
                    if name not in self._table.pinned.names:
                        with suppress(ChoiceError):  # The record says that the disk is full.
                            await self._apply(partial(pin_model, only=True), name)
                    break
                except (ModelError, ExecutorError, ExecutorDied, OSError, ChoiceError) as error:
                    problem = f"{shortest_unique_name(requested)} cannot be loaded: {error}"
                log.error("%s", problem)
                self._cluster.report_problem("model", problem)
                if await self._wait_for_new_choice(before, timeout_s=pause):
                    break  # People have chosen something else.
                pause = min(2 * pause, MAX_RETRY_S)
        self._forget_startup_model()

    async def _wait_for_names(self) -> None:
        """Wait briefly for the cluster's table of names, or a known model would be pulled anew."""
        cluster = self._cluster
        with trio.move_on_after(NAMES_TIMEOUT_S):
            while len({record.access_digest for record in cluster.live_records()}) > 1:
                await cluster.changed.event.wait()

    async def _wait_for_new_choice(self, before: ModelChoice, *, timeout_s: float) -> bool:
        """Wait until the cluster's choice differs from `before`. Return False on a timeout."""
        with trio.move_on_after(timeout_s) as scope:
            while self._cluster.choice == before:
                await self._cluster.changed.event.wait()
        return not scope.cancelled_caught

    async def _end_switches(self) -> None:
        """As the leader, commit or roll back each switch once its outcome is known."""
        cluster = self._cluster

        def end(table: SettingsTable) -> SettingsTable:
            ended = end_switch(table.choice, table, cluster.plan, cluster.members)
            if table.pinned.outgoing and not table.choice.outgoing:
                ended = table.choice  # The new name has the load of the old ones.
            return table.with_switch_ended(ended) if ended else table

        while True:
            changed = cluster.changed.event
            if cluster.leader_term and end(cluster.model_settings) != cluster.model_settings:
                with suppress(AccessError):  # The record says that the disk is full.
                    await self._change_settings(end)
                log.info("pinned: %s", ", ".join(cluster.choice.names))
            await changed.wait()

    async def _save(self) -> None:
        last = self._cluster.record.last_used
        changes: identity.StateChanges = {
            "asked": self._startup_model,
            "last_used": (last.stamp, last.name),
        }
        if plan := self._cluster.plan:
            changes["preferred"] = msgspec.to_builtins(plan.preferred)
        await self._cluster.save(**changes)

    async def run(self) -> None:
        """Pin the startup model, and keep the state of the models saved, until cancelled.

        Any failed save changes the record, so this loop also finds out when the disk works again.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._end_switches)
            if self._startup_model is not None:
                nursery.start_soon(self._pin_startup_model)
            while True:
                event = self._cluster.changed.event
                try:
                    await self._save()
                except OSError as error:
                    log.error("cannot save the models' placements: %s", error)
                    # Do not retry at the next change: there can be several a second.
                    await trio.sleep(SAVE_AGAIN_S)
                    continue
                await event.wait()
