"""Joins the reports of a group's ranks on KV offloading into those of one stage.

In a tensor-parallel group, each rank holds a shard of every KV block and copies it to its own disk.
The pipeline's head knows only whole stages, so it must get one report for all ranks. `CopyDone`
ends one copy, and `OffloadedBlocks` lists what a rank has on disk.
"""

from msgspec.structs import replace

from pxd.wire import MAX_COPY_BLOCKS, CopyDone, OffloadedBlocks

OffloadReport = CopyDone | OffloadedBlocks

MAX_INCOMPLETE = 256
"""Reports of sessions that have ended may never be complete."""


class GroupOffload:
    """Merges the ranks' reports. A copy or an offloaded block counts only if all ranks have it."""

    def __init__(self, ranks: int) -> None:
        self._num_ranks = ranks
        self._incomplete: dict[tuple[int, int | None], tuple[set[int], OffloadReport]] = {}
        """By session and copy id: the ranks that have reported, and their merged report."""

    def add(self, rank: int, report: OffloadReport) -> OffloadReport | None:
        """Merge one rank's report. Return the group's report once all ranks have sent theirs."""
        # `OffloadedBlocks` belongs to no copy, so its session alone identifies it.
        copy_id = report.event if isinstance(report, CopyDone) else None
        key = report.session, copy_id
        reported_ranks, earlier = self._incomplete.pop(key, (set(), None))
        reported_ranks.add(rank)
        if isinstance(report, CopyDone) and isinstance(earlier, CopyDone):
            failed = sorted({*earlier.failed, *report.failed})
            report = replace(report, failed=tuple(failed[:MAX_COPY_BLOCKS]))
        elif isinstance(report, OffloadedBlocks) and isinstance(earlier, OffloadedBlocks):
            earlier_blocks = earlier.blocks
            common = {
                slot: block
                for slot, block in report.blocks.items()
                if earlier_blocks.get(slot) == block
            }
            report = replace(report, blocks=common)
        if len(reported_ranks) == self._num_ranks:
            return report
        self._incomplete[key] = reported_ranks, report
        if len(self._incomplete) > MAX_INCOMPLETE:
            # Drop the entry that has gone longest without a report.
            del self._incomplete[next(iter(self._incomplete))]
        return None
