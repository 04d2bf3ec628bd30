from pxd.serving.pipeline.group_offload import OffloadReportMerger
from pxd.wire import CopyDone, OffloadedBlocks


def test_a_slot_counts_only_if_all_ranks_have_it() -> None:
    def done(event: int, *failed: int) -> CopyDone:
        return CopyDone(pipeline="p", session=1, event=event, failed=failed)

    def held(**blocks: int) -> OffloadedBlocks:
        by_slot = {slot: name.encode() * 32 for name, slot in blocks.items()}
        return OffloadedBlocks(pipeline="p", session=1, blocks=by_slot)

    group = OffloadReportMerger(2)
    early = [(1, done(0, 5)), (1, done(0, 5)), (1, done(1)), (0, held(a=0, b=1, c=2))]
    assert [group.add(*each) for each in early] == [None] * 4
    assert group.add(0, done(0, 3)) == done(0, 3, 5)
    assert group.add(1, held(a=0, x=1, d=3)) == held(a=0)
    assert group.add(0, done(1)) == done(1)
