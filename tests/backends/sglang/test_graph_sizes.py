"""SGLang's CUDA graphs are sized so that their buffers fit."""

import pytest

from pxd.backends.sglang.graph_sizes import choose_graph_sizes

MIB = 1 << 20


@pytest.mark.parametrize(
    ("context", "num_logits", "spare_mib", "largest"),
    [
        pytest.param(40_960, 151_936, 0, 128, id="8B on a full card"),
        pytest.param(262_144, 248_320, -500, 64, id="long context on a full card"),
        pytest.param(262_144, 0, 0, 96, id="stage without logits"),
        pytest.param(262_144, 248_320, 100, 96, id="some spare memory"),
        pytest.param(1 << 20, 248_320, 50_000, 48, id="spare memory beyond the plan"),
        pytest.param(1 << 27, 248_320, 0, 1, id="only a lone request"),
    ],
)
def test_largest_graph_follows_context_and_free_memory(context, num_logits, spare_mib, largest):
    sizes = choose_graph_sizes(
        context=context, num_logits=num_logits, spare_bytes=spare_mib * MIB, working_bytes=256 * MIB
    )
    assert (sizes[0], sizes[-1]) == (1, largest)
