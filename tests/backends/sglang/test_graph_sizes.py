"""SGLang's CUDA graphs are sized so that their buffers fit."""

from types import SimpleNamespace

import pytest

from pxd.backends.sglang.graph_sizes import choose_graph_sizes, estimate_attention_bytes

MIB = 1 << 20


@pytest.mark.parametrize(
    ("context", "num_logits", "spare_mib", "largest"),
    [
        pytest.param(40_960, 151_936, 0, 128, id="8B on a full card"),
        pytest.param(262_144, 248_320, -500, 64, id="long context on a full card"),
        pytest.param(262_144, 248_320, 100, 96, id="some spare memory"),
        pytest.param(1 << 20, 248_320, 50_000, 48, id="spare memory beyond the plan"),
        pytest.param(1 << 27, 248_320, 0, 1, id="only a lone request"),
    ],
)
def test_largest_graph_follows_context_and_free_memory(context, num_logits, spare_mib, largest):
    sizes = choose_graph_sizes(
        context=context,
        num_logits=num_logits,
        attention_bytes=0,
        spare_bytes=spare_mib * MIB,
        working_bytes=256 * MIB,
    )
    assert (sizes[0], sizes[-1]) == (1, largest)


@pytest.mark.parametrize(
    ("heads", "multiprocessors", "row_mib", "largest"),
    [
        pytest.param(20, 0, 0.3, 80, id="GLM-4.7-Flash on an H100"),
        pytest.param(20, 128, 5, 32, id="on an RTX 4090"),
        pytest.param(20, 170, 10, 16, id="on an RTX 5090"),
        pytest.param(128, 170, 64, 4, id="DeepSeek V3 on an RTX 5090"),
    ],
)
def test_latent_attention_on_triton_leaves_fewer_rows(heads, multiprocessors, row_mib, largest):
    layer = SimpleNamespace(num_attention_heads=heads, head_dim=64, kv_lora_rank=512)
    config = SimpleNamespace(per_layer_config=[layer] * 3)
    attention_bytes = estimate_attention_bytes(config, 202_752, multiprocessors)
    assert attention_bytes / MIB == pytest.approx(row_mib, rel=0.05)
    sizes = choose_graph_sizes(
        context=202_752,
        num_logits=154_880,
        attention_bytes=attention_bytes,
        spare_bytes=0,
        working_bytes=0,
    )
    assert sizes[-1] == largest


def test_each_width_of_gemma_4s_heads_has_a_buffer():
    transformers = pytest.importorskip("transformers")
    config = transformers.Gemma4TextConfig(num_attention_heads=8, head_dim=256, global_head_dim=512)
    assert estimate_attention_bytes(config, 32_768, 0) == 4 * 8 * 8 * (257 + 513)
