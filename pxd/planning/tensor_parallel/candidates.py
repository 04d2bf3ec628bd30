"""Lists the groups that some offers could form, with their shares and their all-reduce times.

An offer is one device. A tensor-parallel group is several offers, its ranks, that run one stage
together. Each layer is divided into `units`, usually KV heads, and a rank's share is how many it
holds. The collective does the all-reduces: NCCL, MLX's JACCL (RDMA) or ring, or pxd's own TLS
links.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from itertools import combinations

from pxd.planning.capacity import Budget, StageSizes, compute_budget
from pxd.planning.links import DEFAULT_BANDWIDTH, TOKEN_BYTES, GroupPath, Links
from pxd.planning.model import DeviceOffer
from pxd.planning.result import PlanInputs
from pxd.planning.tensor_parallel.goal import NoGroupReason
from pxd.planning.tensor_parallel.groups import Group, Rank, all_reduce_bytes
from pxd.wire import CollectiveKind, Shard

DEVICE_WAIT_S = {"metal": 180e-6, "cuda": 40e-6, "rocm": 40e-6}
"""What it adds to an all-reduce that the CPU must wait for the GPU (Metal: mlx#4438)."""
LOCAL_PATH = GroupPath(median=30e-6, p90=50e-6, bandwidth=1.0, trusted=True)
"""Between two devices of one node."""
RDMA_S = 30e-6
BANDWIDTHS = {"jaccl": 5.0, "nccl": 10.0}
"""Seconds and GB/s of JACCL (omlx#3118), and of NCCL over PCIe."""


class TpGroupBuilder:
    """The groups that the offers with these `ids` could form for a model.

    A group with a device in `tls_only_devices` uses TLS. Links that have not been timed are judged
    by their round trips.
    """

    def __init__(
        self, inputs: PlanInputs, ids: Iterable[str], tls_only_devices: frozenset[str] = frozenset()
    ) -> None:
        self._inputs = inputs
        self._ids = sorted(ids)
        self._tls_only_devices = tls_only_devices
        self._offers = {offer.id: offer for offer in inputs.offers}
        self._links = Links(inputs.links, inputs.offers)
        self._sizes = StageSizes(inputs.model, inputs.settings.min_kv_tokens)

    def compatible_sets(self) -> list[list[DeviceOffer]]:
        """Return the sets of devices with the same kind, executor and software, ignoring links."""
        by_kind: dict[tuple[str, str, str], list[DeviceOffer]] = {}
        for device_id in self._ids:
            offer = self._offers[device_id]
            is_sharded = self._inputs.model.sharding_on(offer.executor).units > 1
            if is_sharded and not offer.fallback:
                by_kind.setdefault((offer.kind, offer.executor, offer.software), []).append(offer)
        return [offers for offers in by_kind.values() if len(offers) > 1]

    def path(self, a: DeviceOffer, b: DeviceOffer) -> GroupPath:
        return LOCAL_PATH if a.node == b.node else self._links.assumed_path(a.node, b.node)

    def build_group(self, offers: Sequence[DeviceOffer]) -> Group | None:
        """The group of exactly these offers; None if they cannot be one."""
        ranks = self._assign_shares(offers)
        return self.build_from_ranks(ranks) if ranks else None

    def find_link_problem(self) -> NoGroupReason | None:
        """Return why no two compatible devices can be linked, or None if some can."""
        pairs = [pair for offers in self.compatible_sets() for pair in combinations(offers, 2)]
        if not pairs or any(self.can_link(a, b) for a, b in pairs):
            return None
        # Report the pair that comes closest: a direct one, if there is any.
        a, b = min(pairs, key=lambda pair: (not self.path(*pair).direct, self.path(*pair).wireless))
        return NoGroupReason("wireless" if self.path(a, b).direct else "indirect", (a.node, b.node))

    def can_link(self, a: DeviceOffer, b: DeviceOffer) -> bool:
        """Whether the link between two offers allows a group: it must be direct and wired."""
        path = self.path(a, b)
        return path.direct and not path.wireless

    def build_from_ranks(self, ranks: Sequence[Rank]) -> Group | None:
        """Build a group with the given shares, or return None if its devices or links rule it out.

        Unmeasured links are accepted, since a node may just have restarted.
        """
        offers = [self._offers[device_id] for device_id, _ in ranks if device_id in self._offers]
        paths = [self.path(a, b) for a, b in combinations(offers, 2)]
        kinds = {(offer.kind, offer.executor, offer.software) for offer in offers}
        if len(offers) < len(ranks) or len(kinds) > 1:
            return None
        if any(path.wireless or not path.direct for path in paths):
            return None
        units = self._inputs.model.sharding_on(offers[0].executor).units
        if units != sum(share for _, share in ranks):
            return None
        return self._build_timed_group(ranks, offers, paths)

    def _build_timed_group(
        self, ranks: Sequence[Rank], offers: Sequence[DeviceOffer], paths: Sequence[GroupPath]
    ) -> Group:
        """Choose the group's collective, and estimate its all-reduce latency and bandwidth."""
        collective = self._choose_collective(offers, paths)
        seconds = max(path.p90 for path in paths)
        bandwidth = min(path.bandwidth or DEFAULT_BANDWIDTH for path in paths)
        # Paths are timed over TLS, which says nothing about RDMA, or about PCIe within one node.
        if collective == "jaccl" or (collective == "nccl" and {*paths} == {LOCAL_PATH}):
            seconds = RDMA_S
            bandwidth = BANDWIDTHS[collective]
        elif collective == "ring":
            # A ring all-reduce takes 2(n - 1) steps.
            seconds *= 2 * (len(ranks) - 1)
        # Links are timed with `TOKEN_BYTES`. Add the transfer of what this model sends beyond that.
        extra_bytes = all_reduce_bytes(self._inputs.model, len(ranks), collective) - TOKEN_BYTES
        seconds += max(0, extra_bytes) / (bandwidth * 1e9)
        if collective != "nccl":
            seconds += DEVICE_WAIT_S.get(offers[0].kind, 0)
        return Group(tuple(ranks), min(seconds, 1e3), bandwidth, collective)

    def _choose_collective(
        self, offers: Sequence[DeviceOffer], paths: Sequence[GroupPath]
    ) -> CollectiveKind:
        has_failed = any(offer.id in self._tls_only_devices for offer in offers)
        if has_failed or not all(path.trusted for path in paths):
            return "tls"
        if offers[0].executor == "mlx":
            return "jaccl" if all(path.rdma for path in paths) else "ring"
        return "nccl" if offers[0].kind == "cuda" else "tls"

    def _find_max_share(self, budget: Budget, executor: str, *, is_rank0: bool) -> int:
        """Return the most units with which a rank still holds all layers, by binary search."""
        model = self._inputs.model
        units = model.sharding_on(executor).units

        def is_too_large(share: int) -> bool:
            # Sizes depend only on the share and on being rank 0, so treat all others as one rank.
            rest = units - share
            shard = Shard(0, (share, rest)) if is_rank0 else Shard(1, (rest, share))
            return not self._sizes.for_shard(shard, executor).fits(budget, 0, model.layers)

        # Shares start at 1, so the index of the first that is too large is the last that fits.
        return bisect_left(range(1, units), True, key=is_too_large)

    def _assign_shares(self, offers: Sequence[DeviceOffer]) -> tuple[Rank, ...]:
        """Assign each offer its share of the model, or return no ranks if that is impossible.

        Shares are as equal as they can be while each rank holds all layers. If no shares allow
        that, they follow the memory sizes, and the largest device is rank 0.
        """
        model = self._inputs.model
        settings = self._inputs.settings
        sharding = model.sharding_on(offers[0].executor)
        count = len(offers)
        units = sharding.units
        if units < count or (sharding.equal_only and units % count):
            return ()
        if sharding.equal_only:
            return tuple((offer.id, units // count) for offer in offers)
        budgets = {offer.id: compute_budget(offer, model, settings) for offer in offers}

        ids = [offer.id for offer in offers]
        limits = {
            device_id: self._find_max_share(
                budgets[device_id], offers[0].executor, is_rank0=rank == 0
            )
            for rank, device_id in enumerate(ids)
        }
        holds_all_layers = all(limits.values()) and sum(limits.values()) >= units
        if holds_all_layers:
            return _distribute_units(
                ids,
                units,
                lambda device_id, share: share if share <= limits[device_id] else float("inf"),
            )
        ids.sort(key=lambda device_id: -budgets[device_id].total_bytes)
        return _distribute_units(
            ids, units, lambda device_id, share: share / max(1, budgets[device_id].total_bytes)
        )


def _distribute_units(
    ids: list[str], units: int, load: Callable[[str, int], float]
) -> tuple[Rank, ...]:
    """Distribute `units`, at least one per offer, so as to minimize the greatest `load`."""
    shares = dict.fromkeys(ids, 1)
    for _ in range(units - len(ids)):
        least_loaded = min(ids, key=lambda device_id: load(device_id, shares[device_id] + 1))
        shares[least_loaded] += 1
    return tuple(shares.items())
