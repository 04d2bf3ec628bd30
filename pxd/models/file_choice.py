"""Chooses the format and quantization in which to download a model of pxd's catalog.

Each candidate is planned on the given nodes. Its `fit_penalty` counts lost precision, a short
context and layers on a CPU beside GPUs, and the lowest wins. So four bits are taken wherever they
fit. A plan without pipelines means that the model does not fit.

Speed, the estimated time of a coding agent's session, only breaks ties and ranks the models among
each other. The catalog lists the most capable first, and a penalty of 1 is as bad as moving one
place down that list.

A node is judged by its main device, `devices[0]`, so it must have one. Its *fast executor* is MLX
on a Mac, or else SGLang.
"""

import math
import operator
from collections.abc import Collection, Iterator
from functools import lru_cache
from typing import NamedTuple

from msgspec.structs import replace

from pxd.cluster.records import NodeRecord
from pxd.control.inputs import inputs_from_records
from pxd.model_options import KvBits
from pxd.models.catalog import CatalogEntry, Repository
from pxd.planning.context import can_hold_model, with_exact_context
from pxd.planning.cost.llama_cpp_cache import bare_layer_sizes
from pxd.planning.forecast import forecast
from pxd.planning.model import AGENT_CONTEXT, ModelCost
from pxd.planning.problem import with_rated_speeds
from pxd.planning.result import ClusterPlan, PlanInputs
from pxd.planning.workload import PROMPT_TOKENS
from pxd.wire import MTP_CONTEXT

WEIGHT_PENALTIES = (0.0, 3.5, 5.5)
"""By the bits of `CatalogEntry.gguf`, from the most: for files of four, three and two bits."""
KV_PENALTY = 0.05
"""For a KV cache of 8 bits."""
SHORT_CONTEXT_PENALTY = 4.0
"""For a context below `AGENT_CONTEXT`. It grows with the shortfall: to 6 at half, 8 at a
quarter."""
CPU_STAGE_PENALTY = 9.0
"""For files that the GPUs cannot hold without a stage on a CPU."""
ACCEPTABLE_WORKLOAD_S = 720.0
SLOW_PENALTY = 7.0
"""Each doubling of the session time adds a penalty of 1. Above `ACCEPTABLE_WORKLOAD_S`, it adds
this much more."""
KV_8_BIT_SHARE = 8.5 / 16
"""The size of an 8-bit KV cache, with its scales, relative to one of 16 bits."""


class FileChoice(NamedTuple):
    """A way to run a model, and its plan."""

    repository: Repository
    kv_bits: KvBits
    inputs: PlanInputs
    plan: ClusterPlan
    weight_penalty: float

    @property
    def workload_s(self) -> float:
        """The time of an agent's session, scaled up to full size if the context is short."""
        estimate = self.plan.fastest
        return (
            estimate.workload_s * PROMPT_TOKENS / estimate.prompt_tokens if estimate else math.inf
        )

    @property
    def num_stages(self) -> int:
        return sum(len(pipeline.stages) for pipeline in self.plan.pipelines)

    @property
    def context_share(self) -> float:
        """The planned context as a fraction of `AGENT_CONTEXT`, or of the model's if shorter."""
        return min(1.0, self.plan.context / min(AGENT_CONTEXT, self.inputs.model.context))

    @property
    def needs_cpu_stage(self) -> bool:
        """Whether there are GPUs, and they do not hold the model even with experts in RAM."""
        offers = self.inputs.offers
        if all(offer.kind == "cpu" for offer in offers):
            return False
        on_gpus = (
            replace(offer, max_layers=0) if offer.kind == "cpu" else offer for offer in offers
        )
        inputs = replace(self.inputs, offers=tuple(on_gpus))
        return not can_hold_model(with_exact_context(inputs, min(self.plan.context, AGENT_CONTEXT)))

    @property
    def fit_penalty(self) -> float:
        """Ranks the files of one model; infinite if they do not fit."""
        if not self.plan.pipelines:
            return math.inf
        return self._quality_penalty + (CPU_STAGE_PENALTY if self.needs_cpu_stage else 0.0)

    @property
    def penalty(self) -> float:
        """Ranks the models, in places of the catalog; infinite if it does not fit."""
        if not self.plan.pipelines:
            return math.inf
        doublings = math.log2(self.workload_s / ACCEPTABLE_WORKLOAD_S)
        kv_penalty = KV_PENALTY if self.kv_bits == 8 else 0.0
        return self._quality_penalty + kv_penalty + doublings + SLOW_PENALTY * max(0.0, doublings)

    @property
    def _quality_penalty(self) -> float:
        if self.context_share == 1:
            return self.weight_penalty
        return self.weight_penalty + SHORT_CONTEXT_PENALTY * (1 - math.log2(self.context_share) / 2)


def choose_files(entry: CatalogEntry, nodes: Collection[NodeRecord]) -> FileChoice:
    """Choose among the GGUF files and those of the nodes' fast executor. Other safetensors are the
    last resort. If nothing fits, return the smallest files."""
    if not nodes:
        return plan_files(entry, entry.default_repository, nodes)
    choices = []
    if (repository := _find_fast_safetensors(entry, nodes)) is not None:
        choices.append(plan_files(entry, repository, nodes))
    gguf = list(_gguf_choices(entry, nodes))
    # GGUF competes only if some node would use it on its main device. A CPU with llama.cpp is
    # slower than a GPU without it.
    if any(node.devices[0].can_run_format(gguf=True) for node in nodes):
        choices += gguf
    return _pick_best(choices) or _choose_fallback(entry, nodes, gguf)


def can_hold_any_files(entry: CatalogEntry, nodes: Collection[NodeRecord]) -> bool:
    """Whether some files of a model fit the nodes. This is much quicker than `choose_files`."""
    return any(
        can_hold_model(_build_plan_inputs(repository, entry.cost(repository), nodes))
        for repository in (*entry.gguf[-1:], *entry.repositories)
    )


def _find_fast_safetensors(entry: CatalogEntry, nodes: Collection[NodeRecord]) -> Repository | None:
    """Return the smallest safetensors for the nodes' fast executor, if all have the same one."""
    fast_executors = {_fast_executor(node) for node in nodes}
    if len(fast_executors) == 1:
        [fast_executor] = fast_executors
        for repository in entry.repositories:  # smallest first
            if fast_executor in repository.executors:
                return repository
    return None


def _choose_fallback(
    entry: CatalogEntry, nodes: Collection[NodeRecord], gguf: list[FileChoice]
) -> FileChoice:
    """Choose any usable safetensors that fit, else any of `gguf` that fits, else the smallest GGUF
    file, which is listed last."""
    safetensors = plan_files(entry, choose_safetensors(entry, nodes), nodes)
    if safetensors.repository.is_cost_only:
        return _pick_best(gguf) or plan_files(entry, entry.gguf[-1], nodes)
    if safetensors.plan.pipelines or not gguf:
        return safetensors
    return _pick_best(gguf) or gguf[-1]


def _pick_best(choices: list[FileChoice]) -> FileChoice | None:
    fitting = (choice for choice in choices if choice.plan.pipelines)
    return min(fitting, key=lambda choice: (choice.fit_penalty, choice.penalty), default=None)


def _gguf_choices(entry: CatalogEntry, nodes: Collection[NodeRecord]) -> Iterator[FileChoice]:
    """Yield choices with fewer and fewer bits, until one fits without a drawback."""
    for repository in entry.gguf:
        if not any(map(repository.runs_on, nodes)):
            return
        choice = plan_files(entry, repository, nodes)
        yield choice
        # An 8-bit KV cache is considered only to save a stage or to fit better.
        if choice.num_stages > 1 or choice.fit_penalty > choice.weight_penalty:
            with_8_bit_kv = plan_files(entry, repository, nodes, kv_bits=8)
            fits_better = with_8_bit_kv.fit_penalty < choice.fit_penalty
            if fits_better or with_8_bit_kv.num_stages < choice.num_stages:
                choice = with_8_bit_kv
                yield choice
        if choice.fit_penalty == choice.weight_penalty:
            return


def plan_files(
    entry: CatalogEntry,
    repository: Repository,
    nodes: Collection[NodeRecord],
    kv_bits: KvBits = 16,
) -> FileChoice:
    """Plan these files, with the vision encoder unless the model fits only without it."""
    inputs = _build_plan_inputs(repository, with_kv_bits(entry.cost(repository), kv_bits), nodes)
    if cost := entry.cost_with_vision(repository):
        with_vision = replace(inputs, model=with_kv_bits(cost, kv_bits))
        if can_hold_model(with_vision) or not can_hold_model(inputs):
            inputs = with_vision
    penalty = 0.0
    if repository.is_gguf:
        # A label, such as GGUF Q4 or GGUF IQ4, ends with the bits.
        higher_bits = {file.label[-1] for file in entry.gguf[: entry.gguf.index(repository)]}
        penalty = WEIGHT_PENALTIES[len(higher_bits - {repository.label[-1]})]
    return FileChoice(repository, kv_bits, inputs, _plan(inputs), penalty)


def with_kv_bits(cost: ModelCost, kv_bits: KvBits) -> ModelCost:
    """Estimate a model's cost with such a KV cache, from that with 16 bits."""
    if kv_bits == 16 or cost.encoder:
        return cost
    sizes = (math.ceil(size * KV_8_BIT_SHARE) for size in cost.kv_bytes_per_token)
    quantized = replace(cost, kv_bytes_per_token=tuple(sizes))
    if cost.gguf and any(cost.windows):
        # llama.cpp quantizes sliding windows, too.
        windows = (math.ceil(size * KV_8_BIT_SHARE) for size in cost.state_bytes)
        quantized = replace(quantized, state_bytes=tuple(windows))
    if not cost.reserve_bytes:
        return quantized
    old = bare_layer_sizes(cost)
    new = bare_layer_sizes(quantized)
    if cost.mtp_bytes:  # The head's cache is counted like the largest layer's.
        saved_per_token = max(old.kv_bytes_per_token) - max(new.kv_bytes_per_token)
        quantized = replace(quantized, mtp_bytes=cost.mtp_bytes - MTP_CONTEXT * saved_per_token)
    saved_bytes = list(map(operator.sub, old.planned_overhead_bytes, new.planned_overhead_bytes))
    return replace(
        quantized,
        layer_bytes=tuple(map(operator.sub, cost.layer_bytes, saved_bytes)),
        reserve_bytes=cost.reserve_bytes - sum(saved_bytes),
    )


def _build_plan_inputs(
    repository: Repository, cost: ModelCost, nodes: Collection[NodeRecord]
) -> PlanInputs:
    """Build the planner's inputs. Leave out what changes by the minute, as a download should not
    depend on it."""
    # Disks are left out: the model may already be on them, under another name.
    capable_nodes = (
        replace(node, free_disk_bytes=None) for node in nodes if repository.runs_on(node)
    )
    inputs = inputs_from_records(repository.id, cost, capable_nodes)
    return replace(with_rated_speeds(inputs), links=())


@lru_cache(maxsize=256)
def _plan(inputs: PlanInputs) -> ClusterPlan:
    """Return the plan for `inputs`. It is cached because clients poll the status."""
    return forecast(inputs)


def choose_safetensors(entry: CatalogEntry, nodes: Collection[NodeRecord]) -> Repository:
    """Choose the repository that most of `nodes` run, of those that fit their memory. If none
    fits, choose the smallest that any of them runs."""

    def rank(repository: Repository) -> tuple[int, int, bool]:
        """Return (nodes that run it, those with a fast executor, whether any node runs it). The
        counts are 0 if it does not fit."""
        capable_nodes = [node for node in nodes if repository.runs_on(node)]
        if not can_hold_model(
            _build_plan_inputs(repository, entry.cost(repository), capable_nodes)
        ):
            return 0, 0, bool(capable_nodes)
        fast = [node for node in capable_nodes if _fast_executor(node) in repository.executors]
        return len(capable_nodes), len(fast), True

    best = max(entry.repositories, key=rank)  # The first, and so the smallest, wins a tie.
    # Executors that were never tried are most likely to read the original files.
    original = entry.repositories[-1]
    return best if any(map(best.runs_on, nodes)) else original


def _fast_executor(node: NodeRecord) -> str | None:
    """Return "mlx" on a Mac, "sglang" where that works, and otherwise None."""
    device = node.devices[0]
    kind = next(iter(device.executors_for_format(gguf=False)), None)
    if kind == "mlx" and device.kind == "metal":
        return kind
    has_fallen_back = bool(node.downgrades)  # to another executor, for some model
    if kind == "sglang" and not has_fallen_back:
        return kind
    return None
