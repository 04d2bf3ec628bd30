"""Models the size and speed of tensor-parallel groups. The planner treats a group as one device.

A layer that takes `T` on one device takes `T·(s + (1 - s)·share) + 2·c` on a rank, and the slowest
rank counts. `s` is the fraction of the work that every rank repeats, `share` the rank's fraction of
the weights, and `c` the time of an all-reduce.
"""

import re
from collections.abc import Iterable
from typing import Annotated

import msgspec

from pxd.planning.model import ModelCost, NodeId, Placement, Seconds, Sharding, Speed
from pxd.units import cdiv
from pxd.wire import MAX_RANKS, CollectiveKind, Shard

ALL_REDUCES_PER_LAYER = 2
"""For each layer: after attention, and after the MLP."""
REPLICATED_WORK_DENSE = 0.05
REPLICATED_WORK_MOE = 0.2
"""The share of a layer's time that every rank repeats: norms, routers and kernel launches. Adding
`lm_head`, which on MLX only rank 0 runs, gives the 0.1 and 0.25 measured in exo#2070."""

Rank = tuple[NodeId, Annotated[int, msgspec.Meta(ge=1, le=1024)]]
"""A device id, and how many units (usually KV heads) of each layer that device holds."""


class Group(msgspec.Struct, frozen=True):
    """Devices that run one stage together.

    `all_reduce_s` is the latency of an all-reduce for one token. Each further token adds its
    transfer over the slowest link, at `bandwidth` GB/s.
    """

    ranks: Annotated[tuple[Rank, ...], msgspec.Meta(min_length=2, max_length=MAX_RANKS)]
    all_reduce_s: Seconds
    bandwidth: Speed
    collective: CollectiveKind = "tls"

    @property
    def id(self) -> str:
        return group_id(self.ranks)

    @property
    def device_ids(self) -> list[str]:
        """The devices in rank order."""
        return [device_id for device_id, _ in self.ranks]

    @property
    def shards(self) -> list[tuple[str, Shard]]:
        """Each rank's offer, and what it loads."""
        shares = tuple(share for _, share in self.ranks)
        return [(device_id, Shard(rank, shares)) for rank, (device_id, _) in enumerate(self.ranks)]

    def all_reduce_s_per_layer(self, model: ModelCost, positions: float = 1) -> float:
        """Seconds that the all-reduces of one layer take."""
        size = (positions - 1) * all_reduce_bytes(model, len(self.ranks), self.collective)
        return ALL_REDUCES_PER_LAYER * (self.all_reduce_s + size / max(1.0, self.bandwidth * 1e9))


def all_reduce_bytes(model: ModelCost, ranks: int, collective: CollectiveKind) -> float:
    """Return the bytes that a rank sends in an all-reduce of one token.

    Over TLS, it sends float32 to every other rank. Native backends count as a ring all-reduce in
    the model's dtype.
    """
    if collective == "tls":
        return model.hidden_size * 4 * (ranks - 1)
    return model.hidden_size * model.activation_bytes * 2 * (ranks - 1) / ranks


def group_id(ranks: Iterable[Rank]) -> str:
    """What a `Placement` calls a group, such as `a*2+b*1`."""
    return "+".join(f"{device_id}*{share}" for device_id, share in ranks)


def parse_group_id(name: str) -> tuple[Rank, ...]:
    """Invert `group_id`: "a*2+b*1" gives (("a", 2), ("b", 1)), and a plain "a" gives (("a",
    1),)."""
    # "a*2+b*1" splits into ["a", "2", "b", "1", ""].
    *parts, remainder = re.split(r"\*([1-9][0-9]{0,3})(?:\+|\Z)", name)
    device_ids = parts[0::2]
    shares = [int(share) for share in parts[1::2]]
    if remainder or len(device_ids) < 2:
        return ((name, 1),)
    return tuple(zip(device_ids, shares, strict=True))


def devices_of(placement: Placement) -> frozenset[str]:
    """The offers that a pipeline uses, with all ranks of its groups."""
    return frozenset(device_id for name, _, _ in placement for device_id, _ in parse_group_id(name))


def has_group(placement: Placement) -> bool:
    return any(len(parse_group_id(name)) > 1 for name, _, _ in placement)


def rank_time_fraction(model: ModelCost, share: float) -> float:
    """The part of a layer's time that a rank with this part of its weights takes."""
    undivided = REPLICATED_WORK_MOE if any(model.experts) else REPLICATED_WORK_DENSE
    return undivided + (1 - undivided) * share


def shard_model_cost(model: ModelCost, sharding: Sharding, shard: Shard) -> ModelCost:
    """Return the model's cost with only the sizes that the rank of `shard` holds."""
    share = shard.shares[shard.rank]
    total_shares = sum(shard.shares)

    def part(size: int) -> int:
        return cdiv(size * share, total_shares)

    def kv_part(size: int) -> int:
        """Return the rank's part of a KV size, which is at least one KV head."""
        return max(part(size), cdiv(size, sharding.kv_heads or total_shares))

    # `sharding.replicated_bytes` may be empty. Missing entries count as 0.
    padded = (*sharding.replicated_bytes, *[0] * model.layers)
    replicated_bytes = map(min, padded, model.layer_bytes)
    kv = model.kv_bytes_per_token
    state = model.state_bytes
    # Only rank 0 holds `lm_head` and the vision encoder.
    lm_head = 0 if shard.rank else model.lm_head_bytes
    return msgspec.structs.replace(
        model,
        layer_bytes=tuple(
            replicated + part(size - replicated)
            for replicated, size in zip(replicated_bytes, model.layer_bytes, strict=True)
        ),
        kv_bytes_per_token=kv if sharding.replicated_kv else tuple(map(kv_part, kv)),
        state_bytes=state if sharding.replicated_state else tuple(map(part, state)),
        experts=(),
        lm_head_bytes=lm_head,
        mtp_bytes=0,
        vision=None if shard.rank else model.vision,
    )
