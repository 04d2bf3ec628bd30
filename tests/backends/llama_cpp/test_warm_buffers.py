"""The buffers for checkpoints are reused, but never while anything refers to them."""

from pxd.backends.llama_cpp.warm_buffers import MIN_WARM_BYTES, WarmBuffers


def test_a_buffer_is_reused_only_after_its_last_slice_is_dropped() -> None:
    buffers = WarmBuffers()
    slices = []
    for number in range(1, 5):
        slices.append(buffers.take(MIN_WARM_BYTES)[:1])
        slices[-1][0] = number
    assert [first[0] for first in slices] == [1, 2, 3, 4]
    del slices[2]
    assert buffers.take(MIN_WARM_BYTES)[0] == 3
    assert len(buffers.take(MIN_WARM_BYTES + 1)) == MIN_WARM_BYTES + 1
