"""Encoders on each executor, against transformers' own models, which get one text at a time."""

import json
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from pxd.cluster.executor_kinds import EXECUTOR_KINDS
from pxd.executors.protocol import ExecutorError, StepRejected
from pxd.request_options import EncoderPass, Generate
from pxd.worker.backend import Backend
from pxd.worker.checks.health_check import HealthCheck
from pxd.worker.encoder_engine import group_by_length
from tests.worker.encoder_runs import TEXTS, load, run

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
pytest.importorskip("pxd.backends.torch.skeleton")

SIZES = {
    "vocab_size": 40, "hidden_size": 32, "num_hidden_layers": 3, "num_attention_heads": 2,
    "intermediate_size": 48, "max_position_embeddings": 32, "initializer_range": 0.3,
    "pad_token_id": 1, "num_labels": 1,
}  # fmt: skip
MORE: dict[str, dict[str, Any]] = {
    "modernbert": {
        "local_attention": 6, "global_attn_every_n_layers": 2, "local_rope_theta": 50.0,
        "global_rope_theta": 700.0, "classifier_pooling": "mean", "bos_token_id": 0,
        "eos_token_id": 2, "cls_token_id": 0, "sep_token_id": 2,
    },
    "distilbert": {"hidden_dim": 48},
    "deberta-v2": {"relative_attention": True, "pooler_hidden_size": 32},
}  # fmt: skip
SECOND = 2


def write(path: Path, family: str, head: str = "", **settings: Any) -> Any:
    """Save a random encoder, and return it."""
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(family, **SIZES | MORE.get(family, {}) | settings)
    model = getattr(transformers, f"AutoModel{head}").from_config(config).eval()
    for weight in model.parameters():
        weight.data += 0.1 * torch.randn_like(weight)
    model.save_pretrained(path)
    return model


@pytest.mark.parametrize(
    ("kind", "family"),
    [(kind, family) for kind in ("torch", "mlx") for family in EXECUTOR_KINDS[kind].encoders],
)
@torch.no_grad()
def test_embeddings_and_scores_are_those_of_transformers(
    tmp_path: Path, kind: str, family: str
) -> None:
    model = write(tmp_path / "embeds", family, "ForMaskedLM").base_model
    means = [model(torch.tensor([text])).last_hidden_state[0].mean(0) for text in TEXTS]
    found = run(load(kind, tmp_path / "embeds"), EncoderPass())
    np.testing.assert_allclose(found, np.array(means), atol=1e-4)

    model, logits = write(tmp_path / "ranks", family, "ForSequenceClassification"), []
    for text in TEXTS:
        types = {"token_type_ids": (torch.arange(len(text))[None] >= SECOND).long()}
        typed = getattr(model.config, "type_vocab_size", 0) > 1
        logits.append(model(torch.tensor([text]), **types if typed else {}).logits[0])
    engine, expected = load(kind, tmp_path / "ranks"), torch.stack(logits)
    np.testing.assert_allclose(run(engine, EncoderPass(SECOND, True)), expected, atol=1e-4)
    np.testing.assert_allclose(run(engine, EncoderPass(SECOND)), expected.sigmoid(), atol=1e-4)
    assert not HealthCheck(engine, 0).run().fault


@pytest.mark.parametrize("pooling", ["cls", "max"])
@torch.no_grad()
def test_pooling_and_dense_modules_follow_sentence_transformers_config(
    tmp_path: Path, pooling: str
) -> None:
    model, dense = write(tmp_path, "bert"), torch.nn.Linear(32, 5)
    settings = {
        "1_Pooling": {"pooling_mode": pooling},
        "2_Dense": {"in_features": 32, "out_features": 5},
    }
    for folder, content in settings.items():
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "config.json").write_text(json.dumps(content))
    modules = [{"type": f"st.{folder[2:]}", "path": folder} for folder in settings]
    (tmp_path / "modules.json").write_text(json.dumps(modules))
    with pytest.raises(ExecutorError, match=r"2_Dense/model\.safetensors is missing"):
        load("torch", tmp_path)
    weights = {f"linear.{name}": value for name, value in dense.state_dict().items()}
    import_module("safetensors.torch").save_file(weights, tmp_path / "2_Dense/model.safetensors")
    hidden = [model(torch.tensor([text])).last_hidden_state[0] for text in TEXTS]
    pooled = torch.stack([each[0] if pooling == "cls" else each.amax(0) for each in hidden])
    found = run(load("torch", tmp_path), EncoderPass())
    np.testing.assert_allclose(found, dense(pooled).tanh(), atol=1e-4)


@pytest.mark.parametrize(
    ("head", "settings", "words"),
    [
        ("ForSequenceClassification", {"num_labels": 3}, "classifier with 3 labels"),
        ("", {"position_embedding_type": "alibi"}, "position_embedding_type is 'alibi'"),
        ("ForTokenClassification", {}, "not use classifier"),
    ],
)
def test_load_refuses_multi_label_alibi_and_token_classifier_models(
    tmp_path: Path, head: str, settings: dict[str, Any], words: str
) -> None:
    write(tmp_path, "bert", head, **settings)
    for kind in ("torch", "mlx"):
        with pytest.raises(ExecutorError, match=words):
            load(kind, tmp_path)


def test_encoder_rejects_overlong_text_generation_and_sglang(tmp_path: Path) -> None:
    write(tmp_path, "xlm-roberta")
    engine = load("mlx", tmp_path)
    with pytest.raises(StepRejected, match="context of 30"):
        run(engine, EncoderPass(), [[5] * 31])
    with pytest.raises(StepRejected, match="does not generate"):
        run(engine, Generate())
    with pytest.raises(ExecutorError, match="no encoders on SGLang"):
        Backend("sglang").describe(tmp_path)


def test_group_by_length_batches_similar_lengths_within_the_token_limit() -> None:
    assert group_by_length([10, 100, 9, 90, 80, 300], 200) == [[5], [1, 3], [4], [0, 2]]
