"""A context beyond the model's own, against transformers with the settings of the model cards."""

import json
from pathlib import Path
from typing import Any

import pytest

from pxd.executors.protocol import ExecutorError
from pxd.model_options import ModelVariant
from pxd.models.config import ModelConfig
from pxd.models.errors import ModelError
from pxd.models.rope_scaling import choose_yarn_scaling
from pxd.request_options import SamplingParams
from pxd.worker.backend import Backend
from tests.backends.pipeline import Pipeline

torch = pytest.importorskip("torch")

from transformers import AutoModelForCausalLM  # noqa: E402

from tests.support.torch_models import make_torch_model  # noqa: E402

TEXT = [(7 * n + n * n) % 250 for n in range(120)]
ADDED = {"type": "yarn", "factor": 4.0, "original_max_position_embeddings": 32768}


def rewrite(path: Path, **settings: Any) -> None:
    config = json.loads((path / "config.json").read_text())
    config.get("text_config", config).update(settings)
    (path / "config.json").write_text(json.dumps(config))


def logprobs_of(path: Path) -> Any:
    """``(tokens, vocabulary)``, by transformers."""
    model = AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32)
    with torch.inference_mode():
        return model(torch.tensor([TEXT]), use_cache=False).logits[0].log_softmax(-1).numpy()


def test_logits_are_those_of_transformers_with_yarn(tmp_path: Path) -> None:
    own, original, context = 40960, 32768, 65536
    path = make_torch_model("qwen3", tmp_path)
    rewrite(path, max_position_embeddings=own)
    variant, found = ModelVariant(scaled_context=context), []
    for kind in ("mlx", "torch"):
        assert Backend(kind).describe(path, variant).context == context
        pipeline = Pipeline.load(path, 6, [3], kinds=[kind], variant=variant)
        scored = {1: SamplingParams(temperature=0, logprobs=5)}
        for start, end in ((0, 119), (119, 120)):
            [sampled] = pipeline.step([(1, start, TEXT[start:end], 1)], scored)
            found += [(end - 1, token, score) for token, score in sampled.logprobs.top]
    plain = logprobs_of(path)
    text = json.loads((path / "config.json").read_text())
    rope = text.get("text_config", text).get("rope_parameters", {})
    yarn = {"factor": context / original, "original_max_position_embeddings": original}
    rewrite(path, rope_parameters=rope | yarn | {"rope_type": "yarn", "type": "yarn"})
    wanted = logprobs_of(path)
    assert max(abs(score - wanted[at, token]) for at, token, score in found) < 2e-3
    assert max(abs(score - plain[at, token]) for at, token, score in found) > 2e-2


@pytest.mark.parametrize(
    ("architecture", "own", "rope", "maximum"),
    [
        ("qwen3", 40960, None, 131072),
        ("qwen3", 262144, None, 262144),
        ("qwen2", 4096, None, 4096),
        ("llama", 32768, None, 32768),
        ("llama", 32768, ADDED, 131072),
        ("qwen2", 32768, ADDED | {"factor": 2}, 65536),
        ("qwen2", 32768, ADDED | {"factor": float("nan")}, 32768),
        ("qwen2", 32768, {"type": "linear", "factor": 4.0}, 32768),
    ],
)
def test_choose_yarn_scaling_refuses_a_context_above_the_models_maximum(
    architecture: str, own: int, rope: dict[str, Any] | None, maximum: int
) -> None:
    raw = {"model_type": architecture, "max_position_embeddings": own, "rope_scaling": rope}
    config = ModelConfig(raw)
    assert choose_yarn_scaling(config, own) is None
    if maximum > own:
        yarn = choose_yarn_scaling(config, own + 1)
        assert yarn is not None
        assert yarn.factor == (rope["factor"] if rope else (own + 1) / 32768)
        assert choose_yarn_scaling(config, maximum) is not None
    with pytest.raises(ModelError, match=f"its maximum is {maximum} tokens"):
        choose_yarn_scaling(config, maximum + 1)


def test_load_refuses_scaled_context_for_a_model_without_yarn(tmp_path: Path) -> None:
    path = make_torch_model("llama", tmp_path)
    with pytest.raises(ExecutorError, match="--context 65536 is too long"):
        Pipeline.load(path, 6, variant=ModelVariant(scaled_context=65536))
