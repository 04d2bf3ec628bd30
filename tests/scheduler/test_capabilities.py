"""What a pipeline can do, given its stages."""

from pxd.scheduler.capabilities import Capabilities


def test_combine_takes_the_most_restrictive_capabilities_of_stages() -> None:
    first = Capabilities(
        kv_tokens=128, prefix_cache=True, can_rollback=True, offload_slots=9, step_tokens=64
    )
    last = Capabilities(kv_tokens=256, prefix_cache=True, state_blocks=2, max_requests=3)
    assert Capabilities.combine([first, last]) == Capabilities(
        kv_tokens=128, prefix_cache=True, state_blocks=2, max_requests=3, step_tokens=64
    )
