"""Joins the model store with the services that check whether a model can run.

- `store` has the files, and `pulls` decides which of them a name means.
- `variants` does so for a model's further names, and `unpulled` offers Ollama's models.
- `loads` finds the load that serves a name.
- `specs` asks an executor whether it runs a model, and at what cost.
- `tokenizers` keeps the tokenizer processes.
"""

import logging
import math
import shlex
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path

import msgspec
import trio

from pxd.api_types.stored import PulledModelView, StoredCopy, StoredModel
from pxd.chat.tokenization.tokenizer_process import TokenizerProcess
from pxd.cluster.causes import EXCLUSION_CODES
from pxd.cluster.context_limits import context_limits
from pxd.cluster.engine_failure import EngineFailure
from pxd.cluster.model_choice import ChoiceError
from pxd.cluster.model_entry import ModelEntry, Phase
from pxd.cluster.model_names import shortest_unique_name
from pxd.cluster.model_spec import ModelSpec
from pxd.cluster.model_status import ModelStatus
from pxd.cluster.partial_copies import find_fallback
from pxd.cluster.plans import ModelPlan
from pxd.control.inputs import inputs_from_records, schedulable_nodes
from pxd.control.predict import predict
from pxd.executors.protocol import ExecutorDied, ExecutorError, ModelDescription
from pxd.model_options import ModelOptions, ModelVariant
from pxd.models.errors import ModelError, NoSuchModel
from pxd.models.file_choice import with_kv_bits
from pxd.models.read_cost import read_cost
from pxd.models.rope_scaling import choose_yarn_scaling
from pxd.models.variant_config import explain_ignored
from pxd.p2p.network import Network
from pxd.planning.context import MIN_CONTEXT, can_hold_model
from pxd.planning.model import ModelCost
from pxd.serving.cluster_state.view import Cluster
from pxd.serving.model_manager.check_results import CheckResults, SelfTestResult, make_cache_key
from pxd.serving.model_manager.helper_processes import HelperProcesses
from pxd.serving.model_manager.offline import find_missing_machines
from pxd.serving.model_manager.settings_fit import SettingsFit, SizedOptions
from pxd.serving.model_manager.shared_loads import SharedLoads, find_load
from pxd.serving.model_manager.specs import DescribedModel, ModelSpecs, ReadCost
from pxd.serving.model_manager.tokenizers import Tokenizers
from pxd.serving.model_manager.unloaded_context import UnloadedContexts
from pxd.serving.model_manager.unpulled_models import UnpulledModels
from pxd.serving.model_manager.unsplittable import check_fits_unsplit
from pxd.settings import DEMO_MODEL, DataFiles
from pxd.store.cluster_view import SetEntry
from pxd.store.old_models import OldModelImporter
from pxd.store.pull_status import pull_view
from pxd.store.pulls import Check, Pulls, Request
from pxd.store.store import Store
from pxd.store.stored import stored_models
from pxd.store.threads import in_thread
from pxd.store.variant_pulls import ChangeTable, VariantPulls
from pxd.views.causes import explain_cause
from pxd.views.engine_failures import describe_failure
from pxd.views.messages import first_line, with_lines
from pxd.views.slow_engine import explain_slow_engine

log = logging.getLogger(__name__)

UNPLANNED_UPDATE_S = 30.0
"""The update of a pinned model has failed if it cannot be planned for so long."""
REPLACED_WITHIN_S = 30.0
"""How long a command waits for the leader to plan with replaced files."""


class ModelManager:
    """Manages this node's models.

    Args:
        describe: Asks this node's executor about the model in a directory.
        set_entry: Points a model's name to a revision, on all nodes.
        store_settings: Changes a model's settings on all nodes, as `pxd set` does.
        change_table: Changes the table of settings in any other way.
    """

    def __init__(
        self,
        network: Network,
        cluster: Cluster,
        files: DataFiles,
        describe: Callable[[Path, ModelVariant], Awaitable[ModelDescription]],
        helper_processes: HelperProcesses,
        set_entry: SetEntry,
        store_settings: Callable[[str, Mapping[str, int]], Awaitable[object]],
        change_table: ChangeTable,
        nursery: trio.Nursery,
        *,
        tokenizer_type: type[TokenizerProcess] = TokenizerProcess,
        read_cost: ReadCost = read_cost,
    ) -> None:
        self._cluster = cluster
        self._store_settings = store_settings
        self.store = Store(network, cluster, files, set_entry)
        self.open_stage = self.store.open_stage
        self.pulls = Pulls(cluster, self.store, helper_processes.merge, self._check)
        self.variants = VariantPulls(cluster, self.store, self.pulls, change_table)
        self.loads = SharedLoads(cluster, self.store)
        self.unpulled = UnpulledModels(cluster, self.pulls, self.variants, self._check)
        self._old_models = OldModelImporter(cluster, self.store, self.pulls, files)
        self.check_results = CheckResults(files.checks)
        self.specs = ModelSpecs(cluster, self.store, describe, read_cost, files.descriptions)
        self.unloaded_contexts = UnloadedContexts(network, cluster, self.specs)
        self.tokenizers = Tokenizers(cluster, self.store, tokenizer_type, nursery)

    async def _apply_pending_8_bit_kv(self, name: str, revision: str) -> None:
        """Set `kv_bits` to 8 if the resolver picked the model's quantization on that assumption.

        The resolver only notes the name, since the executor cannot be asked before there are
        files. This takes the name off its list again.
        """
        pending_names = self.pulls.resolver.wants_8_bit_kv
        if name not in pending_names:
            return
        pending_names.remove(name)
        try:
            await self.check_options(name, ModelOptions(kv_bits=8), revision)
        except ExecutorError as error:
            log.warning("%s keeps a KV cache of 16 bits: %s", name, error)
        else:
            await self._store_settings(name, {"kv_bits": 8})

    async def _check(self, name: str, revision: str) -> None:
        try:
            await self.specs.check(name, revision)
        except (ExecutorError, ExecutorDied) as error:
            raise ModelError(str(error)) from error

    async def run(
        self,
        reload_stages: Callable[[str], Awaitable[None]],
        *,
        task_status: "trio.TaskStatus[None]" = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Run the services until cancelled. Report the start once the node's record lists the
        models on disk. `reload_stages` gets the name of a model whose files were damaged."""

        async def on_damage(name: str, reason: str) -> None:
            self._cluster.faults.add(name, "model-file", reason)
            await reload_stages(name)

        async with trio.open_nursery() as nursery:
            await nursery.start(self.store.run, on_damage)
            task_status.started()
            nursery.start_soon(self.tokenizers.run)
            nursery.start_soon(self._old_models.run)
            nursery.start_soon(self._give_up_unloadable_updates)

    async def _give_up_unloadable_updates(self) -> None:
        """Go back to the old files if an update does not even get to its self-test."""
        cluster = self._cluster
        deadlines: dict[ModelEntry, float] = {}
        while True:
            changed = cluster.changed.event
            now = trio.current_time()
            deadlines = {
                entry: min(deadlines.get(entry, math.inf), now + patience)
                for entry in cluster.model_settings.names
                if (patience := self._patience_with(entry)) is not None
            }
            for entry, deadline in deadlines.items():
                if deadline <= now:
                    reason = first_line(self._explain_failed_update(entry))
                    await self.store.end_test(entry.name, entry.next, reason)
            with trio.move_on_at(min(deadlines.values(), default=math.inf)):
                await changed.wait()

    def _find_engine_failure(self, entry: ModelEntry) -> EngineFailure | None:
        """Return why a machine has given up on an update's files, unless it only lacks memory."""
        for record in self._cluster.live_records():
            for quarantine in record.quarantined:
                is_update = (quarantine.model, quarantine.order.revision) == (
                    entry.name,
                    entry.next,
                )
                if is_update and quarantine.failure.kind != "out-of-memory":
                    return quarantine.failure
        return None

    def _explain_failed_update(self, entry: ModelEntry) -> str:
        if failure := self._find_engine_failure(entry):
            return describe_failure(entry.name, failure)
        cause = self._cluster.status(entry.name).cause
        return explain_cause(cause, entry.name, self._cluster.members) or "it does not load"

    def _patience_with(self, entry: ModelEntry) -> float | None:
        """Return the seconds that an update may stay in its present trouble; None without any."""
        cluster = self._cluster
        if entry.phase != Phase.TESTING:
            return None
        if self._find_engine_failure(entry):
            return 0.0
        if not (model := cluster.get_model_plan(entry.name)):
            return None
        # While a machine is away, the old files would do no better.
        if find_missing_machines(cluster, entry.name):
            return None
        if find_fallback(entry, cluster.live_records()):
            return None
        status = cluster.status(entry.name)
        if status.state not in ("failed", "no_memory") or self._is_short_of_memory(entry, status):
            return None
        return 0.0 if model.pipelines and self.store.replaced_by(model) else UNPLANNED_UPDATE_S

    def _is_short_of_memory(self, entry: ModelEntry, status: ModelStatus) -> bool:
        """Whether the old files would lack memory too. If only the new do, they can never serve."""
        cause = status.cause
        if cause and cause.code == "engine-failed":
            return all(failure.kind == "out-of-memory" for failure in cause.failures)
        if status.state != "no_memory":
            return cause is not None and cause.code in EXCLUSION_CODES
        records = self._cluster.live_records()
        sizes = {copy.revision: copy.weight_bytes for record in records for copy in record.models}
        growth = sizes.get(entry.next, 0) - sizes.get(entry.current, 0)
        shortage = cause and cause.shortage
        return growth <= 0 or not shortage or shortage.missing_bytes > growth

    async def judge_update(self, model: ModelPlan, warning: str, *, has_answered: bool) -> bool:
        """Take the result of a self-test. Return False if it has ended an update in failure.

        A warning counts against an update, unless the old files got one on this node too.
        """
        if has_answered:
            key = make_cache_key("warning", model.spec.revision)
            await self.check_results.put(key, SelfTestResult(warning))
        if not (old_revision := self.store.replaced_by(model)):
            return True
        old = await self.check_results.get(make_cache_key("warning", old_revision), SelfTestResult)
        failure = "" if has_answered and old and old.warning else warning
        await self.store.end_test(model.name, model.spec.revision, failure)
        return not failure

    async def check_options(
        self, name: str, options: ModelOptions, revision: str = ""
    ) -> ModelSpec | None:
        """Check that executors support `options`. Return the spec, if this node's does.

        Raises:
            ModelError: No executor could serve it that way.
            ExecutorError: This node's executor refuses, and no other node has a different one.
        """
        # None if this node's executor refuses the model, but another node's may run it.
        model = await self.specs.check(name, revision)
        # If it is unknown, any `--context` is checked against the configuration file.
        native_context = model.description.context if model else 0
        if options.context > native_context:
            if model and model.cost.encoder:
                raise ModelError(
                    f"--context {options.context} is too long: it reads {native_context:,} tokens"
                )
            # Raises unless RoPE scaling can reach that context.
            choose_yarn_scaling(await self.store.config(name, revision), options.context)
        if model is None:
            return None
        try:
            spec = await self.specs.spec(name, options, revision)
            if spec.why_no_images and options.vision == "on":
                # Another executor may run a vision encoder, but none can help a text model.
                error_type = ExecutorError if spec.has_vision_encoder else ModelError
                raise error_type(
                    f"--vision is not possible: {explain_cause(spec.why_no_images, name, {})}"
                )
        except ExecutorError:
            if not self.specs.has_other_executors:
                raise
            return None
        return spec

    async def check_fit(self, name: str, options: ModelOptions) -> tuple[str, str]:
        """Return `SettingsFit`'s note and costs for a change to `options`. Unknown sizes pass."""
        cluster = self._cluster
        old = await self._size_options(name, cluster.options_of(name))
        new = await self._size_options(name, options)
        if old is None or new is None:
            return "", ""
        fit = SettingsFit(name, cluster.idle_snapshot(), cluster.record.former_members)
        return await in_thread(fit.check, old, new), await in_thread(fit.describe_costs, old, new)

    async def _size_options(self, name: str, options: ModelOptions) -> SizedOptions | None:
        """Take a model's sizes from the plan, from this node's executor, or from its headers."""
        cluster = self._cluster
        planned = cluster.get_model_plan(name)
        if planned and planned.spec.is_known and planned.options.kv_bits == options.kv_bits:
            return SizedOptions(options, planned.spec)
        models = stored_models(cluster.live_records(), cluster.model_settings)
        if (stored := next((model for model in models if model.name == name), None)) is None:
            return None
        try:
            return SizedOptions(options, await self.specs.spec(name, options))
        except (ModelError, ExecutorError, ExecutorDied, OSError) as error:
            log.info("the sizes of %s are only estimated: %s", name, error)
        spec = await self.unloaded_contexts.estimate_spec(stored, options.kv_bits)
        return SizedOptions(options, spec) if spec else None

    async def pull(
        self,
        requested: str,
        merged_name: str = "",
        *,
        hub_only: bool = False,
        replace: bool = False,
        must_fit: bool = False,
        reserved_name: str = "",
        created_name: str = "",
        set_entry: SetEntry | None = None,
        extra_check: Check | None = None,
    ) -> PulledModelView:
        """Check a model, and start to fetch or update it; see `Request`. Raises `ChoiceError`.

        Unless it `must_fit`, a model that cannot load now is pulled anyway: more machines may join.
        """
        no_fit = ""

        async def check(name: str, revision: str) -> None:
            nonlocal no_fit
            if model := await self.specs.check(name, revision):
                no_fit = await self._explain_no_fit(
                    self.find_twin(name, revision), requested, model
                )
                if no_fit and must_fit:
                    anyway = f"Pull it anyway: `pxd pull {shlex.quote(requested)}`"
                    raise ChoiceError("bad_model", with_lines(no_fit, anyway))
                if no_fit:
                    current = self._cluster.model_settings.revision_of(name)
                    undo = (
                        f"pxd pull {shlex.quote(name)} --cancel"
                        if current
                        else f"pxd rm {shlex.quote(name)}"
                    )
                    advice = "" if current == model.revision else f"Cancel the pull: `{undo}`"
                    request.notes.append(with_lines(f"Warning: {no_fit}", advice))
                request.notes += self._speed_notes(name, model.cost)
            if extra_check:
                await extra_check(name, revision)
            await self._apply_pending_8_bit_kv(name, revision)

        request = Request("pull", check, hub_only, merged_name, replace)
        request.reserved_name = reserved_name
        request.created_name = created_name
        request.set_entry = set_entry
        try:
            with self.pulls.cancellable("pull", requested):
                pulled = await self.variants.pull(requested, request)
                request.notes += await self._describe_ignored(pulled)
        except (ModelError, ExecutorError, ExecutorDied, OSError) as error:
            message = str(error)
            if not isinstance(error, NoSuchModel):
                message = f"{shortest_unique_name(requested)} is not available: {error}"
            raise ChoiceError("bad_model", " ".join((*request.notes, message))) from error
        view = self.view_pull(self._cluster.model_settings.model_of(pulled))
        return msgspec.structs.replace(
            view,
            name=pulled,
            notes=(*request.notes, *view.notes),
            fits=not no_fit,
            variant_of="" if pulled == view.name else view.name,
        )

    def find_twin(self, name: str, revision: str) -> str:
        """Return the model whose load and load settings `name` would get with these files."""
        table = self._cluster.model_settings
        copy = self.store.disk.copies.get(revision)
        twins = table.list_twins(copy.manifest.weights) if copy else []
        if twins and name not in table.sources:
            name = twins[0]
        return (name in twins and find_load(self._cluster, name)) or name

    async def forecast_context(self, name: str, revision: str) -> int:
        """Return the context that a model has, or would get with these files."""
        cluster = self._cluster
        name = self.find_twin(name, revision)
        planned = cluster.get_model_plan(name)
        if planned and planned.pipelines and revision in ("", planned.spec.revision):
            return context_limits(planned, cluster.members).advertised
        revision = revision or self.store.revision(name)
        try:
            native = (await self.store.config(name, revision)).context or 0
        except ModelError as error:
            raise ChoiceError("bad_model", f"{name} is not available: {error}") from error
        here = StoredCopy(node=cluster.me, size=0, whole=False)
        model = StoredModel(name=name, revision=revision, max_context=native, copies=[here])
        return (await self.unloaded_contexts.forecast([model]))[name]

    async def _describe_ignored(self, name: str) -> list[str]:
        """Say what pxd ignores of the Modelfile that a pull has just taken from Ollama."""
        name = self._cluster.model_settings.model_of(name)
        if not self.variants.get_pulled_digest(name):
            return []
        entry = self._cluster.model_settings.entry_of(name)
        config = await self.variants.config(name, entry.pulled if entry else "")
        return list(filter(None, [explain_ignored(name, config)]))

    async def _explain_no_fit(self, name: str, requested: str, model: DescribedModel) -> str:
        """Say why memory would keep a model from loading after its pull; empty if it would not."""
        cluster = self._cluster
        idle = cluster.idle_snapshot()
        # The pull itself checks this disk, on which other programs' files need no room.
        me = idle.members[cluster.me]
        me = msgspec.structs.replace(
            me, record=msgspec.structs.replace(me.record, free_disk_bytes=None)
        )
        idle = msgspec.structs.replace(idle, members={**idle.members, cluster.me: me})
        options = cluster.options_of(name)
        cost = model.cost
        context = 0 if cost.encoder else min(MIN_CONTEXT, cost.context)
        inputs = inputs_from_records(name, cost, schedulable_nodes(idle.members), context)
        if inputs.offers and not await in_thread(can_hold_model, inputs):
            absent = cluster.usual().describe_absent()
            where = "on the machines that are online" + (f", without {absent}" if absent else "")
            unsplit = model.description.unsupported
            return f"{name} does not fit {where}" + (f", and {unsplit}." if unsplit else ".")
        spec = ModelSpec.from_costs(with_kv_bits(cost, options.kv_bits), None)
        cause = (await in_thread(predict, idle, name, spec, options)).cause
        if cause is None or cause.code != "crowded":
            return ""
        return f"{name} cannot be loaded: {explain_cause(cause, requested, idle.members)}"

    def _speed_notes(self, name: str, cost: ModelCost) -> list[str]:
        warning = explain_slow_engine(name, cost, schedulable_nodes(self._cluster.members))
        return [f"Warning: {warning}."] if warning else []

    def view_pull(self, name: str) -> PulledModelView:
        if name == DEMO_MODEL:
            return PulledModelView(name=name, state="here", progress=1.0)
        entry = self._cluster.model_settings.entry_of(name)
        if entry is None or not entry.current:
            return PulledModelView(name=name, state="failed", reason="it has since been removed")
        return pull_view(self._cluster, self.store, entry)

    async def wait_until_pulled(self, name: str) -> None:
        """Wait until a pull has ended. Raises `ChoiceError` if it has failed."""
        while (view := self.view_pull(name)).state == "fetching":
            await self.store.sync.scanned.wait()
        if view.state == "failed":
            raise ChoiceError("bad_model", f"{name} is not available: {view.reason}")

    async def choose(self, requested: str, notes: list[str], *, hub_only: bool = False) -> str:
        """Check that a model or variant can be pinned, and return its name. A path is pulled again.

        Raises what `Pulls` and `ModelSpecs.check` raise.
        """

        async def check(name: str, revision: str) -> None:
            revision = revision or self.store.revision(name)
            options = self._cluster.options_of(name)
            if spec := await self.check_options(name, options, revision):
                check_fits_unsplit(name, spec, options.context, self._cluster.members)
                notes.extend(self._speed_notes(name, spec.cost))
            await self.tokenizers.check_code(name, revision)
            await self._apply_pending_8_bit_kv(name, revision)

        with self.pulls.cancellable("pin", requested):
            request = Request("pin", check, hub_only, notes=notes)
            name = await self.variants.pull(requested, request)
            await self._wait_until_replaced(name)
        return name

    async def choose_at_start(self, requested: str) -> str:
        """Like `choose`, for `--model`, but leave the checks to the leader."""
        request = Request("start", self._apply_pending_8_bit_kv)
        name = await self.variants.pull(requested, request)
        await self._wait_until_replaced(name)
        return name

    async def _wait_until_replaced(self, name: str) -> None:
        """Wait a while for the plan to stop serving other files by that name."""
        cluster = self._cluster
        name = cluster.model_settings.model_of(name)
        with trio.move_on_after(REPLACED_WITHIN_S):
            while (served := cluster.get_model_plan(name)) and served.all_pipelines:
                if cluster.effective_settings.is_current(name, served.spec.revision):
                    return
                await cluster.changed.event.wait()
