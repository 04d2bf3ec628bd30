"""Joins the reports of a group's ranks on KV offloading into those of one stage.

In a tensor-parallel group, each rank holds a shard of every KV block and copies it to its own disk.
The pipeline's head knows only whole stages, so it must get one report for all ranks. `CopyDone`
ends one copy, and `OffloadedBlocks` lists what a rank has on disk.
"""

from typing import NamedTuple

from msgspec.structs import replace

from pxd.wire import MAX_COPY_BLOCKS, CopyDone, OffloadedBlocks

OffloadReport = CopyDone | OffloadedBlocks

MAX_INCOMPLETE = 256
"""Limits the reports that wait for a rank. Those of an ended session may never be complete."""


class _ReportKey(NamedTuple):
    session: int
    copy_id: int | None
    """None for `OffloadedBlocks`, which is sent once per session."""


class _PartialReport(NamedTuple):
    ranks: set[int]
    merged: OffloadReport


class OffloadReportMerger:
    """Collects a report from each rank, and merges them."""

    def __init__(self, num_ranks: int) -> None:
        self._num_ranks = num_ranks
        self._incomplete: dict[_ReportKey, _PartialReport] = {}

    def add(self, rank: int, report: OffloadReport) -> OffloadReport | None:
        """Merge one rank's report. Return the group's report once all ranks have sent theirs."""
        copy_id = report.event if isinstance(report, CopyDone) else None
        key = _ReportKey(report.session, copy_id)
        reported_ranks = {rank}
        earlier = self._incomplete.pop(key, None)
        if earlier is not None:
            reported_ranks |= earlier.ranks
            report = _merge_reports(earlier.merged, report)
        if len(reported_ranks) == self._num_ranks:
            return report

        self._incomplete[key] = _PartialReport(reported_ranks, report)
        if len(self._incomplete) > MAX_INCOMPLETE:
            oldest_key = next(iter(self._incomplete))
            del self._incomplete[oldest_key]
        return None


def _merge_reports(earlier: OffloadReport, report: OffloadReport) -> OffloadReport:
    """Merge two reports of one kind. A block counts as copied or stored only if both say so."""
    if isinstance(report, CopyDone):
        assert isinstance(earlier, CopyDone)
        failed_slots = sorted({*earlier.failed, *report.failed})
        return replace(report, failed=tuple(failed_slots[:MAX_COPY_BLOCKS]))
    assert isinstance(earlier, OffloadedBlocks)
    common_blocks = {
        slot: block_hash
        for slot, block_hash in report.blocks.items()
        if earlier.blocks.get(slot) == block_hash
    }
    return replace(report, blocks=common_blocks)
