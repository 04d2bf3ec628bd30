"""The torch engine against transformers' own model: the same numbers, however it is cut up."""

from pathlib import Path
from typing import Any

import pytest

from pxd.executors import protocol
from pxd.executors.protocol import ExecutorError, LoadSpec
from pxd.request_options import SamplingParams
from tests.backends.pipeline import Pipeline, torch_weight_bytes

torch = pytest.importorskip("torch")

from transformers import AutoModelForCausalLM  # noqa: E402

from pxd.backends.torch import (  # noqa: E402
    attention,
    split_attention,
    validation,
)
from pxd.backends.torch.describe import describe  # noqa: E402
from pxd.backends.torch.kv_cache import KVShape, TorchKVCache  # noqa: E402
from pxd.backends.torch.split import plan_split  # noqa: E402
from pxd.worker.backend import Backend  # noqa: E402
from pxd.worker.checks import validate  # noqa: E402
from tests.support.tiny_models import make_tiny_model  # noqa: E402
from tests.support.torch_models import make_torch_model  # noqa: E402

LAYERS = 6
PROMPT = list(range(5, 40))


def likeliest(model: Any, text: list[int]) -> dict[int, float]:
    """Log probabilities of what may follow, by transformers without a cache."""
    with torch.inference_mode():
        scores = model(torch.tensor([text])).logits[0, -1].log_softmax(-1)
    return dict(enumerate(scores.tolist()))


# Windows and two kinds of rotation; sinks; compressed keys and values; softcaps. Most with experts.
@pytest.mark.parametrize("architecture", ["gemma3_text", "gpt_oss", "deepseek_v3", "gemma2"])
def test_logits_are_those_of_transformers(
    tmp_path: Path, architecture: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = make_torch_model(architecture, tmp_path / architecture)
    assert describe(path).splits == (1, 2, 3, 4, 5)
    # Only the first chunk attends to all its keys at once.
    monkeypatch.setattr(protocol, "DEFAULT_SCRATCH_BYTES", 1)
    monkeypatch.setattr(split_attention, "MIN_KEYS", 20)
    own = AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32)
    pipeline = Pipeline.load(path, LAYERS, [1, 4], kinds=["torch"])
    text = list(PROMPT)
    pipeline.prefill(1, text, chunk=20, samplings={1: SamplingParams(temperature=0, logprobs=5)})
    for _ in range(3):
        [sampled] = pipeline.step([(1, len(text) - 1, text[-1:], True)])
        wanted = likeliest(own, text)
        for token, score in sampled.logprobs.top:
            assert score == pytest.approx(wanted[token], abs=2e-3)
        # Not the likeliest, which a model of random weights may repeat for ever.
        text.append((sampled.token + 17) % 250)


@pytest.mark.parametrize(
    ("cuts", "kinds"), [([], ["torch"]), ([1, 2], ["torch"]), ([1, 2], ["mlx", "torch"])]
)
def test_per_layer_inputs_cross_cuts_and_shared_kv_does_not(tmp_path: Path, cuts, kinds) -> None:
    """Gemma 4 E2B and E4B."""
    path = make_torch_model("gemma4_text", tmp_path)
    found, on_mlx = describe(path), Backend("mlx").describe(path)
    assert (found.splits, found.hidden_size) == ((1, 2), on_mlx.hidden_size)
    own = AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32)
    pipeline = Pipeline.load(path, LAYERS, cuts, kinds=kinds)
    texts = {1: PROMPT, 2: PROMPT[:2:-2]}
    for request, text in texts.items():
        pipeline.prefill(request, text, 20, samplings={request: SamplingParams(logprobs=5)})
    rows = [(request, len(text) - 1, text[-1:], True) for request, text in texts.items()]
    for sampled, text in zip(pipeline.step(rows), texts.values(), strict=True):
        wanted = likeliest(own, text)
        for token, score in sampled.logprobs.top:
            assert score == pytest.approx(wanted[token], abs=2e-3)


def test_moe_stage_loads_only_its_own_layers_and_reports_progress(tmp_path: Path) -> None:
    path = make_torch_model("mixtral", tmp_path / "mixtral")
    description = describe(path)
    engine = Backend("torch").engine()
    seen: list[float] = []
    engine.load(LoadSpec(path=str(path), start=2, end=4), seen.append)
    assert 0 <= torch_weight_bytes(engine) - sum(description.layer_bytes[2:4]) < 4096
    assert seen == sorted(seen)
    assert seen[-1] == 1.0


def test_describe_refuses_chunked_attention_layers(tmp_path: Path) -> None:
    path = make_torch_model("llama4_text", tmp_path / "chunked")
    with pytest.raises(ExecutorError, match="layers of type chunked_attention"):
        describe(path)


def load(path: Path) -> None:
    Backend("torch").engine().load(LoadSpec(path=str(path), start=0, end=LAYERS), lambda _: None)


def test_load_validation_fails_if_attention_ignores_sinks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As if a model gave its attention something that ours ignores."""
    path = make_torch_model("gpt_oss", tmp_path / "gpt_oss")
    known = attention.AttentionParams

    def ignorant(**params: Any) -> Any:
        return known(**params | {"sinks": None})

    monkeypatch.setattr(attention, "AttentionParams", ignorant)
    with pytest.raises(ExecutorError, match="differs from its own code"):
        load(path)


def test_load_validation_tolerates_rounding_accumulated_over_layers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    path = make_tiny_model("llama", tmp_path / "llama", dtype="bfloat16")
    monkeypatch.setattr(validation, "TOLERANCE", 0.0)
    with caplog.at_level("INFO", "pxd.backends.torch"):
        load(path)
    [(whole, worst_layer)] = [each.args for each in caplog.records if "no layer" in each.message]
    assert worst_layer < whole


def test_load_validation_allows_model_rounding_but_not_a_wrong_scale(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Gemma 4 does not scale its attention scores, so wide heads amplify rounding."""
    heads = {"head_dim": 256, "global_head_dim": 512, "num_kv_shared_layers": 0}
    path = make_torch_model("gemma4_text", tmp_path, dtype="bfloat16", **heads)
    with monkeypatch.context() as patch:
        patch.setattr(validation, "TOLERANCE", 0.0)
        load(path)
        patch.setattr(validate, "MAX_ROUNDING_ERROR", 0.0)
        with pytest.raises(ExecutorError, match="differs from its own code"):
            load(path)
    known = attention.AttentionParams
    monkeypatch.setattr(
        attention, "AttentionParams", lambda **params: known(**params | {"scale": None})
    )
    with pytest.raises(ExecutorError, match="differs from its own code"):
        load(path)


def test_kv_cache_read_blocks_and_write_blocks_round_trip() -> None:
    pool = TorchKVCache(
        {2: KVShape(2, 4, 3), 5: KVShape(1, 6, 6)}, 3, torch.bfloat16, torch.device("cpu")
    )
    tensors = [*pool.keys.values(), *pool.values.values()]
    for tensor in tensors:
        tensor.normal_()
    before = [tensor.clone().unflatten(0, (4, -1)) for tensor in tensors]
    found = pool.read_blocks([3, 0])
    assert [data.nbytes for data in found] == [pool.block_format().nbytes] * 2
    pool.write_blocks([1, 3], [bytearray(data) for data in found])
    for tensor, old in zip(tensors, before, strict=True):
        assert torch.equal(tensor.unflatten(0, (4, -1)), old[[0, 3, 2, 0]])


class Toy(torch.nn.Module):
    """Four layers, of which the third also gets what the first one made."""

    def __init__(self, looks_back: bool) -> None:
        super().__init__()
        self.embed = torch.nn.Embedding(32, 8)
        self.layers = torch.nn.ModuleList(ToyLayer(i) for i in range(4))
        self.norm = torch.nn.LayerNorm(8)
        self.head = torch.nn.Linear(8, 32, bias=False)
        self.spare = torch.nn.Linear(8, 8)
        self.looks_back = looks_back

    def forward(self, input_ids: Any, past_key_values: Any, **_: Any) -> Any:
        hidden = self.embed(input_ids)
        first = hidden = self.layers[0](hidden, past_key_values)
        hidden = self.layers[1](hidden, past_key_values)
        extra = first if self.looks_back else 0
        hidden = self.layers[2](hidden + extra, past_key_values)
        hidden = self.layers[3](hidden, past_key_values)

        class Output:
            logits = self.head(self.norm(hidden))

        return Output


class ToyLayer(torch.nn.Module):
    def __init__(self, layer_idx: int) -> None:
        super().__init__()
        self.layer_idx = layer_idx
        self.map = torch.nn.Linear(8, 8)

    def forward(self, hidden: Any, cache: Any) -> Any:
        made = self.map(hidden)[:, None]
        cache.update(made, made, self.layer_idx)
        cache.attend(self.layer_idx, made, attention.AttentionParams())
        return hidden + made[:, 0]


def test_plan_split_forbids_a_cut_across_a_skip_connection() -> None:
    with torch.device("meta"):
        plain, looks_back = Toy(False), Toy(True)
    plan = plan_split(plain, 4)
    assert plan.splits == (1, 2, 3)
    assert (plan.hidden_size, plan.vocab_size) == (8, 32)
    assert plan.kv_shapes == dict.fromkeys(range(4), (1, 8, 8))
    assert (plan.input_modules, plan.output_modules, plan.unused_modules) == (
        ["embed"],
        ["norm", "head"],
        ["spare"],
    )
    assert plan_split(looks_back, 4).splits == (1, 3)
