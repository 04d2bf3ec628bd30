"""When a cache that is smaller than it could be grows. A token takes a byte."""

from msgspec.structs import replace

from pxd.executors.protocol import CacheTarget, MemoryReport, StageInfo
from pxd.scheduler.capabilities import Capabilities
from pxd.serving.pipeline.rebuild_policy import RebuildPolicy

INFO = StageInfo(capabilities=Capabilities(kv_tokens=1000), allocated_bytes=1000)
IDLE = MemoryReport(requests=0)
BUSY = MemoryReport(requests=1, free_bytes=5000)


def test_a_context_that_other_programs_cut_short_grows_once_they_free_memory() -> None:
    target = CacheTarget(kv_bytes=2000, context=2000)
    policy = RebuildPolicy(INFO, target, free_bytes=0)
    assert not policy.must_rebuild(target)
    assert policy.must_rebuild(replace(target, min_context=2000))
    assert not policy.should_grow_now(
        target, MemoryReport(requests=0, free_bytes=50), is_queueing=True
    )
    assert not policy.should_grow_now(target, BUSY, is_queueing=False)
    assert policy.should_grow_now(
        target, MemoryReport(requests=0, free_bytes=500), is_queueing=False
    )


def test_memory_that_another_model_gave_back_is_taken_after_requests_have_queued() -> None:
    lent = CacheTarget(kv_bytes=1000, context=1000)
    returned = replace(lent, kv_bytes=3000)
    policy = RebuildPolicy(INFO, lent, free_bytes=0)
    assert not policy.may_grow(lent)
    assert not policy.should_grow_now(returned, IDLE, is_queueing=False)
    assert not policy.should_grow_now(returned, BUSY, is_queueing=True)
    assert policy.should_grow_now(returned, IDLE, is_queueing=False)
