"""Describes models with this node's executor: whether it runs them, and what they cost.

The executor, the engine that runs layers, returns a `ModelDescription` with sizes in memory. FLOPs
are estimated from the files. Both go into the `ModelSpec` from which the leader plans. A variant is
the set of options that change how a model is loaded.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import trio

from pxd.bounds import MAX_REASON
from pxd.chat.tokenization.loading import check_tokenizer
from pxd.cluster.causes import Cause
from pxd.cluster.model_spec import ModelSpec
from pxd.executors.protocol import ExecutorError, ModelDescription
from pxd.machine.hardware import load_cached, save_cached
from pxd.model_options import DEFAULT_VARIANT, ModelOptions, ModelVariant, ToolSupport
from pxd.models.config import ModelConfig
from pxd.models.errors import (
    ModelError,
)
from pxd.models.read_cost import read_cost_with_vision
from pxd.models.vision import Vision, read_vision, read_vision_cost
from pxd.planning.model import ModelCost
from pxd.serving.cluster_state.view import Cluster
from pxd.store.store import Store
from pxd.store.threads import in_thread

log = logging.getLogger(__name__)


ReadCost = Callable[[Path], ModelCost]
"""Estimates a model's cost from its files. Raises `ModelError`."""


class DescribedModel(NamedTuple):
    """A model's files, and what this node's executor says of them."""

    path: Path
    revision: str
    description: ModelDescription
    cost: ModelCost
    vision: Vision | None
    has_headers: bool = True
    """False if that of its draft file was missing."""


class ModelSpecs:
    """Describes models one at a time, and caches the results. The `describe` callback asks an
    executor about a directory. Methods raise `ModelError`."""

    def __init__(
        self,
        cluster: Cluster,
        store: Store,
        describe: Callable[[Path, ModelVariant], Awaitable[ModelDescription]],
        read_cost: ReadCost,
        costs_directory: Path,
    ) -> None:
        self._read_cost = read_cost
        self._costs_directory = costs_directory
        self._cluster = cluster
        self._store = store
        self._describe = describe
        self._described: dict[str, DescribedModel] = {}
        self._describe_lock = trio.Lock()

    async def describe(self, name: str, revision: str = "") -> DescribedModel:
        """Describe a `revision` of a model, or the cluster's. Check that its tokenizer and template
        can handle chats; otherwise it cannot be served. Raises `ExecutorError`, too."""
        revision = revision or self._store.revision(name)
        path = await self._store.metadata(name, revision)
        async with self._describe_lock:
            model = self._described.get(name)
            holdings = self._store.disk.holdings()
            copy = holdings.copies.get(revision)
            has_headers = copy is None or copy.manifest.metadata <= holdings.present
            if model is None or (model.revision, model.has_headers) != (revision, has_headers):
                with self._store.show_status(name, "testing whether it runs here"):
                    model = await self._describe_files(name, path, revision)
                    self._described[name] = model._replace(has_headers=has_headers)
            return model

    async def check(self, name: str, revision: str = "") -> DescribedModel | None:
        """Like `describe`, but None for a model that only other nodes may run."""
        try:
            return await self.describe(name, revision)
        except ExecutorError:
            if not self.has_other_executors:
                raise
            return None

    @property
    def has_other_executors(self) -> bool:
        """Whether nodes with other software are there, which may run what this one refuses."""
        kinds = {record.software for record in self._cluster.live_records() if record.software}
        return bool(kinds - {self._cluster.record.software})

    async def spec(self, name: str, options: ModelOptions, revision: str = "") -> ModelSpec:
        """Describe a model with `options`: sizes as the executor sees them, arithmetic from the
        files. Raises `ExecutorError` if the executor refuses it, but not for its vision encoder."""
        model = await self.describe(name, revision)
        variant = options.variant(model.description.context)
        cost = model.cost
        if variant != DEFAULT_VARIANT:
            text_variant = _disable_vision(variant, model.vision)
            activity = "testing it with its options"
            description = await self._describe_variant(name, model, text_variant, activity)
            cost = combine_costs(description, cost)
        spec = ModelSpec(
            revision=model.revision,
            context=model.description.context,
            cost=cost,
            tools=model.description.tools,
            why_unsplit=model.description.unsupported[:MAX_REASON],
        )
        with_vision = await self._cost_with_vision(name, model, variant)
        if isinstance(with_vision, Cause):
            return msgspec.structs.replace(spec, why_no_images=with_vision)
        return msgspec.structs.replace(spec, cost_with_vision=with_vision, why_no_images=None)

    def tool_support(self, name: str) -> ToolSupport:
        """Return what the plan, or else this node's last description, says of a model's tools."""
        if (planned := self._cluster.get_model_plan(name)) and planned.spec.is_known:
            return planned.spec.tools
        known = self._described.get(name)
        if known and self._store.revision(name) == known.revision:
            return known.description.tools
        return ToolSupport()

    def holders(self, name: str) -> list[str]:
        """Return the members that have files of a model, and so can describe it without a
        download."""
        return [record.id for record in self._cluster.live_records() if record.can_send_model(name)]

    def estimate(self, revision: str) -> ModelSpec:
        """Return a stored model's sizes without an executor: as last described here, or else from
        its headers. Blocks."""
        if revision not in self._store.disk.directories:
            raise ModelError("its files are not on this machine")
        path = self._store.disk.directory_path(revision)
        saved = load_cached(self._costs_directory / revision, None, ModelCost)
        cost = saved or self._read_cost(path)
        with_vision = read_cost_with_vision(path, cost)
        if isinstance(with_vision, str):
            return ModelSpec(cost=cost)
        return ModelSpec(cost=cost, cost_with_vision=with_vision)

    def _save_cost(self, revision: str, cost: ModelCost) -> None:
        try:
            self._costs_directory.mkdir(exist_ok=True)
            save_cached(self._costs_directory / revision, "", cost)
        except OSError as error:
            log.info("cannot save the sizes of a model: %s", error)

    async def _describe_files(self, name: str, path: Path, revision: str) -> DescribedModel:
        await in_thread(check_tokenizer, path)
        vision = await in_thread(read_vision, path)
        description = await self._describe(path, _disable_vision(DEFAULT_VARIANT, vision))
        if description.tools.is_refused:
            self._store.withdraw_tools(revision)
        if left_out := (await in_thread(ModelConfig.read, path)).left_out:
            log.warning("%s has settings that pxd ignores: %s", name, ", ".join(left_out))
        cost = combine_costs(description, await in_thread(_try_read_cost, self._read_cost, path))
        await in_thread(self._save_cost, revision, cost)
        return DescribedModel(path, revision, description, cost, vision)

    async def _describe_variant(
        self, name: str, model: DescribedModel, variant: ModelVariant, activity: str
    ) -> ModelDescription:
        async with self._describe_lock:
            with self._store.show_status(name, activity):
                return await self._describe(model.path, variant)

    async def _cost_with_vision(
        self, name: str, model: DescribedModel, variant: ModelVariant
    ) -> ModelCost | Cause:
        """Return the model's cost with its vision encoder, or why it cannot take images."""
        if model.vision is None:
            return Cause("text-model")
        if model.vision.refusal:
            return _vision_refused(model.vision.refusal)
        try:
            description = await self._describe_variant(
                name, model, variant, "testing its vision encoder"
            )
            if description.why_no_images:
                return _vision_refused(description.why_no_images)
            encoder = await in_thread(read_vision_cost, model.path, model.vision)
            return msgspec.structs.replace(combine_costs(description, model.cost), vision=encoder)
        except (ExecutorError, ModelError) as error:
            return _vision_refused(f"its vision encoder cannot be loaded: {error}")


def sort_by_last_check(cluster: Cluster, name: str, nodes: Iterable[str]) -> list[str]:
    """Put first the nodes that have pulled or pinned a model, and so have described it. Of the
    others, this node is the first."""
    entry = cluster.model_settings.entry_of(name)
    stamps = {claim.node: claim.stamp for claim in entry.claims} if entry else {}
    return sorted(nodes, key=lambda node: (-stamps.get(node, 0), node != cluster.me))


def _vision_refused(reason: str) -> Cause:
    return Cause("vision-refused", detail=reason[:MAX_REASON])


def combine_costs(description: ModelDescription, file_cost: ModelCost | None) -> ModelCost:
    """Combine the executor's sizes with the FLOPs and other estimates in `file_cost`, if any."""
    sizes: dict[str, Any] = {
        "layer_bytes": description.layer_bytes,
        "embedding_bytes": description.embedding_bytes,
        "lm_head_bytes": description.lm_head_bytes,
        "mtp_bytes": description.mtp_bytes,
        "draft": description.draft,
        "lazy_bytes": description.lazy_bytes,
        "is_paged": description.is_paged,
        "can_snapshot": description.can_snapshot,
        "tied": description.tied,
        "kv_bytes_per_token": description.kv_bytes_per_token,
        "state_bytes": description.state_bytes,
        "splits": description.splits,
        "gguf": description.gguf,
        "refusals": description.refusals,
        "sharding": description.sharding,
        "hidden_size": description.hidden_size,
        "context": description.context,
    }
    if file_cost is None or file_cost.layers != description.layers:
        return ModelCost(**sizes)
    cost = msgspec.structs.replace(file_cost, **sizes)
    if not cost.gguf:
        return cost
    weight_bytes = file_cost.total_bytes - file_cost.mtp_bytes - file_cost.reserve_bytes
    reserve_bytes = max(0, cost.total_bytes - cost.mtp_bytes - weight_bytes)
    return msgspec.structs.replace(cost, reserve_bytes=reserve_bytes)


def _disable_vision(variant: ModelVariant, vision: Vision | None) -> ModelVariant:
    """Return `variant` with the model's vision encoder switched off, if it has one."""
    # A text model keeps the default, True, which has no effect on it.
    return msgspec.structs.replace(variant, vision=vision is None)


def _try_read_cost(read_cost: ReadCost, path: Path) -> ModelCost | None:
    try:
        return read_cost(path)
    except ModelError as error:
        log.info("plans for %s are based on file sizes only: %s", path, error)
        return None
