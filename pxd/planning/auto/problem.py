"""Turns planning inputs into arrays; all nodes of one kind share their tables.

Times are rooflines: a layer takes as long as its arithmetic or its memory traffic, whichever is
longer. Where a node has measured itself, its roofline is scaled to what it measured. The arithmetic
of a layer of experts is that of the experts a token chooses; its traffic is every expert that any
of the tokens chooses, as in the model of Parallax v0.1.2.
"""

from collections.abc import Sequence
from functools import cached_property
from itertools import pairwise

import msgspec
import numpy as np
import numpy.typing as npt
from msgspec.structs import replace

from pxd.planning.capacity import Budget, StageSizes, budgets_of
from pxd.planning.groups import work_of
from pxd.planning.links import Links
from pxd.planning.model import MeasuredSpeed, ModelCost, NodeOffer
from pxd.planning.result import PlanInputs

Floats = npt.NDArray[np.float64]
Bools = npt.NDArray[np.bool_]
Tables = tuple[Floats, Floats]
"""Seconds per kind: (kind, cut), sums over the layers up to each cut with `lm_head` in the last;
and (kind,), what a stage takes beside its layers."""

STAGE_OVERHEAD_S = 0.0005
"""The overhead of every step on every stage: framing, the executor's pipe, launching."""
PREFILL_CHUNK = 2048
MAX_CUTS = 256
"""The maximum number of cuts considered, however many layers a model has."""
FALLBACK_TFLOPS, FALLBACK_BANDWIDTH = 1.0, 50.0


def floats(values: object) -> Floats:
    """`values` as a float64 array of the same shape."""
    return np.asarray(values, dtype=np.float64)


class NodeClass(msgspec.Struct, frozen=True, order=True):
    """The properties that make nodes interchangeable, links apart."""

    budget: Budget
    tflops: float
    bandwidth: float
    measured: MeasuredSpeed
    group: str = ""
    """The id of a group. Its speeds are those at which it gets through whole layers."""


class Problem:
    """Inputs in canonical order (most memory first, then by id) with everything looked up.

    `nodes` are the offers and groups that can hold anything of the model at all; a node is its
    index in it, and `kinds[node]` its row in the tables. A point where the model may be cut is its
    index in `cuts`. Raises ValueError for two offers of one node, or a model whose layers do not
    fit together.
    """

    def __init__(self, inputs: PlanInputs, links: Links | None = None) -> None:
        """Pass `links` to reuse an index of the inputs' links."""
        self.model = model = _with_fewer_cuts(inputs.model)
        self.inputs, self.workload = inputs, inputs.workload
        self.sizes = StageSizes(model, inputs.settings.min_kv_tokens)
        self.cuts = self.sizes.cuts
        self.last = len(self.cuts) - 1
        """The index of the last cut, which is the end of the model."""
        by_id = {offer.id: offer for offer in inputs.offers}
        if len(by_id) != len(inputs.offers):
            raise ValueError("two offers of the same node")
        budgets = budgets_of(inputs)
        self.groups = {group.id: group for group in inputs.groups}
        self.offers = by_id | {id: by_id[each.ranks[0][0]] for id, each in self.groups.items()}
        """By id; for a group, that of rank 0."""
        usable = [node for node in budgets if self.sizes.holds_any(budgets[node])]
        usable.sort(key=lambda node: (-budgets[node].weights, -budgets[node].layers, node))
        self.nodes = tuple(usable)
        self.budgets = {node: budgets[node] for node in usable}
        self.skipping = {node for node in usable if node in by_id and by_id[node].skips_layers}
        """The nodes whose stage may overlap the previous one."""
        self.index_of = {node: index for index, node in enumerate(usable)}
        self.cut_at = {layer: index for index, layer in enumerate(self.cuts)}
        devices = [node for node in usable if node in by_id]
        devices += [offer for group in inputs.groups for offer, _ in group.ranks]
        self._speeds = dict(zip(devices, known_speeds([by_id[id] for id in devices]), strict=True))
        kinds = [self._class_of(node) for node in usable]
        self.kind_list = sorted(set(kinds), reverse=True)
        row_of = {kind: index for index, kind in enumerate(self.kind_list)}
        self.kinds = tuple(row_of[kind] for kind in kinds)
        self.links = links or Links(inputs.links, inputs.offers)
        self.alike = self.kinds if self.links.uniform else tuple(range(len(usable)))
        """Equal for interchangeable nodes."""
        several = {offer.node for offer in inputs.offers if offer.device}
        machines = enumerate(self.offers[node].node for node in usable)
        self._machines = {index: machine for index, machine in machines if machine in several}

        self.prompt, self.output = _clipped(inputs)
        self.chunks = max(1, -(-self.prompt // PREFILL_CHUNK))
        self.chunk = max(1, -(-self.prompt // self.chunks))
        """Tokens in one prefill chunk of the workload's prompt."""
        nothing = (0,) * model.layers
        # Two FLOPs per weight of two bytes, if the model's FLOPs are unknown.
        self._flops = floats(model.layer_flops or model.layer_bytes)
        self._attention = floats(model.attention_flops or nothing)
        self._kv = floats(model.kv_bytes_per_token)
        self._state = floats(model.state_bytes or nothing)
        self._windows = floats([window or np.inf for window in model.windows or nothing])
        self._decode: dict[int, Tables] = {}
        self._balanced: dict[int, Tables] = {}

    def _class_of(self, node: str) -> NodeClass:
        budget, nothing = self.budgets[node], MeasuredSpeed(0, 0)
        if (group := self.groups.get(node)) is None:
            return NodeClass(budget, *self._speeds[node], self.offers[node].measured or nothing)
        units = sum(budget.shares)
        ranks = [(self._speeds[id], work_of(self.model, own / units)) for id, own in group.ranks]
        tflops, bandwidth = (min(speeds[i] / work for speeds, work in ranks) for i in (0, 1))
        return NodeClass(budget, tflops, bandwidth, nothing, node)

    def _with_all_reduces(self, sums: Floats, positions: int) -> Floats:
        """Add the time of the groups' all-reduces to `sums`, (kind, cut)."""
        if not self.groups:
            return sums
        groups = (self.groups.get(kind.group) for kind in self.kind_list)
        each = floats([group.layer_s(self.model, positions) if group else 0 for group in groups])
        return sums + each[:, None] * floats(self.cuts)

    def machines(self, order: Sequence[int]) -> frozenset[str]:
        """The machines of these offers, as far as they have several devices."""
        return frozenset(self._machines[node] for node in order if node in self._machines)

    def can_hold(self, node: str, start: int, end: int) -> bool:
        """Whether layers [start, end) lie between cuts and fit the node."""
        return (
            node in self.budgets
            and start in self.cut_at
            and end in self.cut_at
            and self.sizes.fits(self.budgets[node], start, end)
        )

    @cached_property
    def request_bytes(self) -> Floats:
        """Bytes of KV and state that one request takes up to each cut, float64 (cuts,)."""
        positions = np.minimum(self.prompt + self.output, self._windows)
        return self._upto(self._kv * positions + self._state)

    @cached_property
    def max_requests(self) -> npt.NDArray[np.int16]:
        """How many of the workload's requests a stage's KV cache holds at once, but at least one:
        int16 (kind, from cut, to cut)."""
        ends, sizes = self.model.ends_bytes, self.sizes
        upto = self._upto(floats(self.model.layer_bytes))
        weights = upto[None, :] - upto[:, None]
        weights[0] += ends(lm_head=False)
        weights[:, -1] += ends(embedding=False)
        weights[0, -1] = self.model.total_bytes
        experts = floats([sizes.experts(0, cut) for cut in self.cuts])
        experts = experts[None, :] - experts[:, None]
        need = np.maximum(self.request_bytes[None, :] - self.request_bytes[:, None], 1e-9)
        found = np.empty((len(self.kind_list), *need.shape), np.int16)
        for row, kind in enumerate(self.kind_list):
            budget = kind.budget
            own = (weights - np.minimum(experts, budget.host)) * budget.expansion
            own[0] += sizes.vision(0)
            kv = np.minimum(budget.kv, budget.total - own)
            found[row] = np.clip(kv / need, 1, self.workload.max_requests)
        return found

    @cached_property
    def fits(self) -> Bools:
        """(kind, from cut, to cut): whether that stage is within the node's memory and limits."""
        fits = np.zeros((len(self.kind_list), len(self.cuts), len(self.cuts)), dtype=np.bool_)
        for row, kind in enumerate(self.kind_list):
            for start in range(self.last):
                fits[row, start, start + 1 : self.sizes.reach(kind.budget, start) + 1] = True
        return fits

    def decode(self, batch: int) -> Tables:
        """A decode step of `batch` requests, half-way through their outputs."""
        if batch not in self._decode:
            sums, beside = self._decode_roofline(batch)
            sums = self._with_all_reduces(sums * self._decode_scale[:, None], batch)
            self._decode[batch] = sums, beside * self._decode_scale
        return self._decode[batch]

    def balanced(self, batch: int) -> Tables:
        """The same, but `lm_head` counts for less, as it has no work during prefill. Its weight is
        decoding's share of the layers' work, so that stages which these tables balance are balanced
        in the long run."""
        if batch not in self._balanced:
            sums, beside = self.decode(batch)
            decoding, all_work = (
                self._decode_roofline(batch, read, lm_head=0)[0][:, -1]
                for read in (0.0, batch * self.prompt / self.output)
            )
            layers = decoding * self._decode_scale
            layers += self._with_all_reduces(np.zeros_like(sums), batch)[:, -1]
            share = decoding / np.maximum(all_work, np.finfo(float).tiny)
            sums = sums.copy()
            sums[:, -1] = layers + (sums[:, -1] - layers) * share
            self._balanced[batch] = sums, beside
        return self._balanced[batch]

    @cached_property
    def _decode_scale(self) -> Floats:
        measured = [kind.measured.decode_s for kind in self.kind_list]
        return self._scales(self._decode_roofline(1), measured)

    def _decode_roofline(self, batch: int, read: float = 0.0, *, lm_head: int = 1) -> Tables:
        """A step that also prefills `read` tokens; `lm_head` 0 leaves that projection out."""
        seen, before = (
            np.minimum(positions, self._windows)
            for positions in (self.prompt + self.output / 2, self.prompt / 2)
        )
        flops = batch * (self._flops + self._attention * seen)
        flops += read * (self._flops + self._attention * before)
        moved = self._weights_read(batch + read) + batch * (self._kv * seen + self._state)
        lm_head_flops = float(
            lm_head * batch * (self.model.lm_head_flops or self.model.lm_head_bytes)
        )
        return self._tables(flops, moved, lm_head_flops, float(lm_head * self.model.lm_head_bytes))

    @cached_property
    def prefill(self) -> Tables:
        """One chunk of the workload's prompt, on average over it; prefill computes no logits."""
        seen = np.minimum(self.prompt / 2, self._windows)
        flops = self.chunk * (self._flops + self._attention * seen)
        moved = self._weights_read(self.chunk) + self._kv * (seen + self.chunk)
        sums, beside = self._tables(flops, moved, 0.0, 0.0)
        measured = [kind.measured.prefill_s * self.chunk for kind in self.kind_list]
        scale = self._scales((sums, beside), measured)
        return self._with_all_reduces(sums * scale[:, None], self.chunk), beside * scale

    def hops(self, order: Sequence[int], positions: int = 1) -> list[float]:
        """Seconds of the hop after each stage, for the hidden states of some positions.

        From the last stage it carries the token back to the first.
        """
        size = positions * self.model.hidden_size * self.model.activation_bytes
        names = [self.offers[self.nodes[node]].id for node in order]
        onward = [self.links.transfer(a, b, size) for a, b in pairwise(names)]
        return [*onward, self.links.transfer(names[-1], names[0], 0)]

    def _scales(self, roofline: Tables, measured: Sequence[float]) -> Floats:
        """Measured over expected time of the same layers, float64 (kinds,).

        A node that has not measured itself yet is assumed to miss its roofline by as much as the
        others.
        """
        sums, beside = roofline
        scales: Floats = np.full(len(self.kind_list), np.nan)
        for row, (kind, seconds) in enumerate(zip(self.kind_list, measured, strict=True)):
            ends = np.searchsorted(self.cuts, [kind.measured.start, kind.measured.end])
            if seconds > 0 and ends[0] < ends[1] <= self.last:
                expected = sums[row, ends[1]] - sums[row, ends[0]] + beside[row]
                scales[row] = seconds / expected
        known = scales[np.isfinite(scales)]
        usual = float(np.exp(np.log(known).mean())) if len(known) else 1.0
        return np.where(np.isfinite(scales), scales, usual)

    def _weights_read(self, tokens: float) -> Floats:
        """Bytes of weights that `tokens` tokens read, (layers,); only routed-to experts count."""
        weights = floats(self.model.layer_bytes)
        for layer, experts in enumerate(self.model.experts):
            if experts is not None and experts.total > 0:
                idle = experts.total * (1 - min(1.0, experts.active / experts.total)) ** tokens
                weights[layer] -= idle * experts.bytes_each
        return np.maximum(weights, 0.0)

    def _tables(
        self, flops: Floats, moved: Floats, lm_head_flops: float, lm_head_moved: float
    ) -> Tables:
        sums = np.empty((len(self.kind_list), len(self.cuts)))
        for row, kind in enumerate(self.kind_list):
            rate = kind.tflops * 1e12 * self.model.compute_scale
            width = kind.bandwidth * 1e9
            sums[row] = self._upto(np.maximum(flops / rate, moved / width))
            first = self.offers.get(kind.group)  # rank 0
            if first:
                tflops, bandwidth = self._speeds[first.id]
                rate, width = tflops * 1e12 * self.model.compute_scale, bandwidth * 1e9
            sums[row, -1] += max(lm_head_flops / rate, lm_head_moved / width)
        return sums, np.full(len(self.kind_list), STAGE_OVERHEAD_S)

    def _upto(self, per_layer: Floats) -> Floats:
        """Prefix sums at each cut: (layers,) to (cuts,)."""
        return np.concatenate([[0.0], np.cumsum(per_layer)])[list(self.cuts)]


def with_rated_speeds(inputs: PlanInputs) -> PlanInputs:
    """The inputs without what stages have measured, which changes with the clients' contexts.
    Speeds that are not known are filled in, so that a subset of the offers has the same."""
    offers = tuple(
        replace(offer, tflops=tflops, bandwidth=width * offer.expansion, measured=None)
        for offer, (tflops, width) in zip(inputs.offers, known_speeds(inputs.offers), strict=True)
    )
    return replace(inputs, offers=offers)


def known_speeds(offers: Sequence[NodeOffer]) -> list[tuple[float, float]]:
    """(TFLOP/s, GB/s of stored weights) of each offer; what is not known counts as the mean of what
    is."""
    tflops = _filled([offer.tflops for offer in offers], FALLBACK_TFLOPS)
    widths = _filled([offer.bandwidth / offer.expansion for offer in offers], FALLBACK_BANDWIDTH)
    return list(zip(tflops, widths, strict=True))


def _filled(values: Sequence[float], fallback: float) -> list[float]:
    known = [value for value in values if value > 0]
    mean = sum(known) / len(known) if known else fallback
    return [value if value > 0 else mean for value in values]


def _with_fewer_cuts(model: ModelCost) -> ModelCost:
    stride = -(-len(model.splits) // MAX_CUTS)
    return msgspec.structs.replace(model, splits=model.splits[::stride]) if stride > 1 else model


def _clipped(inputs: PlanInputs) -> tuple[int, int]:
    """(prompt, output) of the workload, shortened to what the model's context holds."""
    prompt, output = inputs.workload.prompt, inputs.workload.output
    context = inputs.model.context or prompt + output
    if prompt + output <= context:
        return prompt, output
    prompt = max(1, context * prompt // (prompt + output))
    return prompt, max(1, context - prompt)
