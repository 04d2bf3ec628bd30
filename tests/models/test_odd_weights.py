import json
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file

from pxd.models.describe import describe_checkpoint
from pxd.models.hugging_face import DEMO_DIRECTORY
from pxd.models.odd_weights import find_odd_weights

LAYERS, SIDE = 6, 256
MIDDLE, FIRST = "model.layers.3.self_attn.q_proj.weight", "model.layers.0.self_attn.q_proj.weight"


def write(directory: Path, change: Callable[[np.ndarray], np.ndarray], *names: str) -> Path:
    """Layers whose matrices all read the same hidden state, in which some columns are large."""
    rng = np.random.default_rng(1)
    columns = np.exp(rng.normal(0, 0.5, SIDE))
    tensors = {"model.embed_tokens.weight": rng.normal(size=(32, SIDE))}
    for layer in range(LAYERS):
        for part, rows in (("self_attn.q_proj", SIDE), ("mlp.up_proj", 2 * SIDE)):
            weight = rng.normal(size=(rows, SIDE)) * columns * (1 + layer / 4)
            tensors[f"model.layers.{layer}.{part}.weight"] = weight
        tensors[f"model.layers.{layer}.input_layernorm.weight"] = np.full(SIDE, 1.0 + layer)
    for name in names:
        tensors[name] = np.ascontiguousarray(change(tensors[name]))
    directory.mkdir()
    stored = {name: tensor.astype(np.float16) for name, tensor in tensors.items()}
    save_file(stored, directory / "model.safetensors")
    (directory / "config.json").write_text(
        json.dumps({"model_type": "llama", "num_hidden_layers": LAYERS})
    )
    return directory


def find(directory: Path, start: int = 0, end: int = LAYERS) -> str:
    return find_odd_weights(directory, describe_checkpoint(directory), start, end)


@pytest.mark.parametrize(
    ("change", "words"),
    [(lambda w: 8 * w, "times as large as"), (lambda w: w.T, "has its rows and columns swapped")],
)
def test_a_damaged_matrix_is_named_by_the_stage_that_has_it(
    tmp_path: Path, change: Callable[[np.ndarray], np.ndarray], words: str
) -> None:
    for place, name in enumerate((MIDDLE, FIRST)):
        directory = write(tmp_path / str(place), change, name)
        warning = find(directory)
        assert f"{name} " in warning
        assert words in warning
        assert " and " not in warning.replace("rows and columns", "")
    assert find(directory, 0, 2) == warning
    assert find(directory, 2, LAYERS) == ""


def test_a_damaged_norm_is_named(tmp_path: Path) -> None:
    name = "model.layers.2.input_layernorm.weight"
    assert name in find(write(tmp_path / "a", lambda w: 8 * w, name))


def test_honest_weights_are_not_suspected(tmp_path: Path) -> None:
    assert find(write(tmp_path / "a", lambda w: w)) == ""
    assert find(DEMO_DIRECTORY, 0, 8) == ""
