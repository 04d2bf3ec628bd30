"""Joins the reports of a group's ranks on KV offloading into those of one stage."""

from msgspec.structs import replace

from pxd.wire import MAX_COPY_BLOCKS, CopyDone, OffloadedBlocks

OffloadReport = CopyDone | OffloadedBlocks

MAX_INCOMPLETE = 256
"""Reports of sessions that have ended may never be complete."""


class GroupOffload:
    """A copy is done when all ranks have done it, and a slot is of use only if it is on all."""

    def __init__(self, ranks: int) -> None:
        self._ranks = ranks
        self._incomplete: dict[tuple[int, int | None], tuple[set[int], OffloadReport]] = {}

    def add(self, rank: int, report: OffloadReport) -> OffloadReport | None:
        """Return the group's report if that of `rank` completes it."""
        key = report.session, report.event if isinstance(report, CopyDone) else None
        ranks, earlier = self._incomplete.pop(key, (set(), None))
        ranks.add(rank)
        if isinstance(report, CopyDone) and isinstance(earlier, CopyDone):
            failed = sorted({*earlier.failed, *report.failed})
            report = replace(report, failed=tuple(failed[:MAX_COPY_BLOCKS]))
        elif isinstance(report, OffloadedBlocks) and isinstance(earlier, OffloadedBlocks):
            held = earlier.blocks
            common = {slot: each for slot, each in report.blocks.items() if held.get(slot) == each}
            report = replace(report, blocks=common)
        if len(ranks) == self._ranks:
            return report
        self._incomplete[key] = ranks, report
        if len(self._incomplete) > MAX_INCOMPLETE:
            del self._incomplete[next(iter(self._incomplete))]
        return None
