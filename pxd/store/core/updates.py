"""Moves a name from one revision to the next.

    pull -> FETCHING -> TESTING -> DONE       the update is `current`, and the old files go
                           `-----> FAILED     the old revision serves again

While `FETCHING`, the old revision serves, and each node fetches its share of the new one. While
`TESTING`, plans use the new one. A model that is not loaded stays there until its next load.

An update fails if it cannot be loaded, or if its self-test gives a warning and the old revision had
none. An absent machine, or a shortage of memory that the old revision would suffer too, only
postpones the test. The files of a failed update stay until their space is needed, or until `pxd
pull --cancel` or a pull of other files deletes them.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from pxd.bounds import MAX_REASON
from pxd.cluster.model_entry import MAX_SHARES, ModelEntry, Phase, Share
from pxd.cluster.partial_copies import copies_of, is_complete
from pxd.cluster.plans import ModelPlan
from pxd.cluster.records import NodeRecord
from pxd.store.core.chunks import mask_of, runs_of, scale_ranges
from pxd.store.core.wants import stages_on


def point_to(
    old: ModelEntry | None, stamp: int, name: str, source: str, revision: str
) -> ModelEntry:
    """Return the entry that points a name to `revision` at once; an empty one removes it."""
    entry = ModelEntry(stamp=stamp, name=name, source=source, lineage=stamp, current=revision)
    if old is None:
        return entry
    is_reused = not old.current and (source != old.source or not source)
    reused_at = stamp if is_reused else old.reused_at
    entry = replace(entry, lineage=old.lineage, reused_at=reused_at, claims=old.claims)
    return replace(entry, is_private=bool(old.current and revision) and old.is_private)


def begin_update(
    old: ModelEntry,
    stamp: int,
    source: str,
    revision: str,
    shares: tuple[Share, ...],
    *,
    keep_old: bool,
    is_here: bool,
) -> ModelEntry:
    """Return the entry after a pull of another revision. If all of that `is_here`, it is tested at
    once. Without `keep_old`, there is no way back."""
    entry = point_to(old, stamp, old.name, source, revision)
    if not keep_old:
        return replace(entry, phase=Phase.FETCHING, shares=shares)
    phase = Phase.TESTING if is_here else Phase.FETCHING
    return replace(entry, phase=phase, current=old.current, next=revision, shares=shares)


def advance(entry: ModelEntry, records: Sequence[NodeRecord]) -> ModelEntry:
    """End `FETCHING` if the online nodes have all of the update, and have verified it."""
    if entry.phase != Phase.FETCHING or not is_complete(entry.pulled, records):
        return entry
    copies = copies_of(entry.pulled, records).values()
    if fetched_fraction(entry, records) < 1 or any(copy.proof != "proven" for copy in copies):
        return entry
    return replace(entry, phase=Phase.TESTING if entry.next else Phase.DONE, shares=())


def fetched_fraction(entry: ModelEntry, records: Sequence[NodeRecord]) -> float:
    """Return how much of their shares the online nodes have, from 0 to 1."""
    copies = copies_of(entry.pulled, records)
    online = {record.id for record in records}
    num_wanted = 0
    num_present = 0
    for share in entry.shares:
        if share.node in online:
            num_wanted += share.end - share.start
        if copy := copies.get(share.node):
            # The vision encoder counts as a part of the first layer.
            first = max(share.start, 1) if copy.lacks_vision else share.start
            for start, end in copy.layer_ranges:
                num_present += max(0, min(end, share.end) - max(start, first))
    return num_present / num_wanted if num_wanted else 1.0


def end_test(entry: ModelEntry, revision: str, failure: str) -> ModelEntry:
    """Return the entry after a test of `revision`, which has passed unless there is a `failure`."""
    if entry.phase != Phase.TESTING or entry.next != revision:
        return entry
    if failure:
        return replace(entry, phase=Phase.FAILED, shares=(), failure=failure[:MAX_REASON])
    return replace(entry, phase=Phase.DONE, shares=(), current=revision, next="")


def assign_shares(
    old: ModelEntry,
    num_layers: int,
    planned: ModelPlan | None,
    records: Sequence[NodeRecord],
    me: str,
    *,
    takes_all: bool,
) -> tuple[Share, ...]:
    """Divide an update of `num_layers` among the online nodes.

    Each gets what it runs. Unless this node `takes_all`, any other layer goes to a node that has
    its old version, or else to this one.

    The update waits only for these shares, although other nodes on which the model was pulled fetch
    all of it too.
    """
    copies = copies_of(old.current, records) | copies_of(old.served, records)
    old_layers = max((copy.num_layers for copy in copies.values()), default=0) or num_layers
    all_layers = mask_of(range(num_layers))
    masks = {}
    for record in records:
        stages = stages_on(planned, record.id) if planned else []
        running = [(stage.start, stage.end) for stage in stages]
        masks[record.id] = scale_ranges(running, old_layers, num_layers)
    if takes_all:
        masks[me] = all_layers
    unassigned = all_layers
    for mask in masks.values():
        unassigned &= ~mask
    for node, copy in copies.items():
        masks[node] |= scale_ranges(copy.layer_ranges, old_layers, num_layers) & unassigned
        unassigned &= ~masks[node]
    masks[me] |= unassigned
    shares = (Share(node, run.start, run.stop) for node in masks for run in runs_of(masks[node]))
    return tuple(sorted(shares)[:MAX_SHARES])
