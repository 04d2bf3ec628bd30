"""Compares what a stage on MLX computes with transformers' own model, from files that it wrote.

    python -m tests.backends.mlx.architectures.architecture_reference ARCHITECTURE DIRECTORY

Prints what the table of architectures says of it, and the reason on stderr.
"""

import copy
import gc
import json
import sys
from pathlib import Path
from typing import Any

import mlx.core as mx
import numpy as np
import torch
from huggingface_hub.errors import StrictDataclassError
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

from pxd.backends.mlx.loader import load_stage
from pxd.backends.mlx.split.skeleton import make_skeleton
from pxd.executors.protocol import ExecutorError
from pxd.models.describe import describe_files
from tests.support.tiny_configs import CONFIGS, VOCABULARY, Config
from tests.support.tiny_vlm_models import CHANGES as VLM_CHANGES
from tests.support.tiny_vlm_models import MAX_PARAMETERS
from tests.support.tiny_vlm_models import make_config as make_vlm_config

SAME, REFUSED, UNKNOWN, OTHER = "same", "refused", "-", "differs"

LENGTH, CHUNK = 1060, 700
THETA = 123_456.0
"""No model's default, and so far from it that positions beyond 1,000 tell."""

TOLERANCE = 0.001
"""Of an output's norm. Some of mlx-lm's models have a cheaper GELU, which is within it."""

VARIED_LENGTH, VARIED_WINDOW = 48, 12
FULL, SLIDING = "full_attention", "sliding_attention"
_REFERENCE_ERRORS = (
    ValueError, LookupError, TypeError, AttributeError, ImportError, RuntimeError,
    StrictDataclassError,
)  # fmt: skip

_SIZES: Config = {"max_position_embeddings": 4096, "n_positions": 4096, "n_ctx": 4096}
_OWN: dict[str, Config] = {
    # mlx-lm's code has these at four times the hidden size.
    "gpt2": {"n_inner": 256},
    "gptj": {"n_inner": 256},
    "gpt_neox": {"intermediate_size": 256},
    # As many indexer heads as the real models have. With two, a quarter of all positions score
    # exactly 0, and each library breaks these ties in its own way.
    "deepseek_v32": {"index_n_heads": 64},
    "glm_moe_dsa": {"index_n_heads": 32},
    # transformers does not read MLX's flat form, and would build a model of full size.
    "muse_glimmer": {
        "text_config": CONFIGS["muse_glimmer"] | {"model_type": "muse_glimmer_text"},
        "vision_config": {"num_hidden_layers": 1, "hidden_size": 64, "intermediate_size": 64},
        "out_hidden_size": 256,
        "projector_hidden_size": 64,
    },
    # transformers saves no such list, and pxd must infer it.
    "flint": {"no_rope_layer_indices": None},
    "exaone4": {"sliding_window_pattern": 3},
    # Its projection always is the embedding.
    "cohere": {"tie_word_embeddings": True},
    "cohere2": {"tie_word_embeddings": True},
}


def config_of(name: str, changes: Config) -> Config:
    """In the form of before transformers 5."""
    tiny = make_vlm_config(name) if name in VLM_CHANGES else CONFIGS[name]
    config = copy.deepcopy(tiny | _OWN.get(name, {})) | changes
    for part in (config, config.get("text_config", {})):
        part |= {key: value for key, value in _SIZES.items() if key in part}
        if "hidden_size" in part:
            part["pad_token_id"] = 0
        rotary = part.get("rope_parameters") or {}
        for settings in (part, rotary, *(v for v in rotary.values() if isinstance(v, dict))):
            if "rope_theta" in settings:
                settings["rope_theta"] = THETA
    return config


def make_reference(config: Config, directory: Path, length: int = 0) -> np.ndarray:
    """Save a random model in `directory`, and return its logits for `prompt`."""
    causal = config["model_type"] in MODEL_FOR_CAUSAL_LM_MAPPING_NAMES
    if config["model_type"] in VLM_CHANGES and "vision_config" in config:
        causal = False  # That class would save the language model alone, under another type.
    maker: Any = AutoModelForCausalLM if causal else AutoModelForImageTextToText
    torch.manual_seed(0)
    made = AutoConfig.for_model(**copy.deepcopy(config))
    with torch.device("meta"):
        num_parameters = maker.from_config(copy.deepcopy(made)).num_parameters()
    if config["model_type"] in VLM_CHANGES and num_parameters > MAX_PARAMETERS:
        raise ValueError("transformers has kept a size of the real model")
    model = maker.from_config(made, dtype=torch.float32, attn_implementation="eager").eval()
    with torch.no_grad():
        for parameter in model.parameters():
            if parameter.ndim > 1 or config["model_type"] in VLM_CHANGES:
                # Larger than the usual start values: answers must depend on every layer.
                parameter.add_(0.1 * torch.randn_like(parameter))
        tokens = torch.from_numpy(prompt()[: length or None])[None]
        logits = model(input_ids=tokens, use_cache=False).logits[0]
    model.save_pretrained(directory)
    return np.asarray(logits.float().numpy())


def prompt() -> np.ndarray:
    return np.random.default_rng(1).integers(5, VOCABULARY - 40, LENGTH)


def difference(directory: Path, wanted: np.ndarray) -> float:
    """Of a stage's logits, as a share of their norm. Raises `ExecutorError`.

    The median, for where experts are about equally good, rounding sends a position to others.
    """
    checkpoint = describe_files(directory)
    stage = load_stage(directory, checkpoint, 0, checkpoint.layers, lambda _: None).stage
    caches, tokens = stage.make_caches(), mx.array(prompt()[: len(wanted)])[None]
    chunk = len(wanted) * CHUNK // LENGTH
    parts = [tokens[:, :chunk], tokens[:, chunk:-1], tokens[:, -1:]]
    got = np.concatenate([np.array(stage.forward(part, caches)[0]) for part in parts])
    errors = np.linalg.norm(got - wanted, axis=-1) / np.linalg.norm(wanted, axis=-1)
    return float(np.median(errors))


def compare(name: str, directory: Path, **changes: Any) -> tuple[str, str]:
    """SAME, REFUSED, UNKNOWN or OTHER, and why."""
    try:
        config = config_of(name, changes)
        wanted = make_reference(config, directory)
    except _REFERENCE_ERRORS as error:
        return UNKNOWN, str(error)
    file = directory / "config.json"
    written = json.loads(file.read_text())
    older = {**written, **config}
    if "rope_theta" in config and "rope_parameters" not in config:
        del older["rope_parameters"]
    for form, said in (("new", written), ("older", older)):
        file.write_text(json.dumps(said))
        try:
            make_skeleton(directory)  # It gives the reason if the library rejects the settings.
            found = difference(directory, wanted)
        except ExecutorError as error:
            return REFUSED, str(error)
        if not found < TOLERANCE:  # which also holds for NaN
            return OTHER, f"in its {form} form by {found:.3g} of the output"
    return SAME, ""


def list_variations(text: Config) -> dict[str, Config]:
    """Return changes to a language model's settings, as transformers saves those, by name."""
    variations: dict[str, Config] = {}
    layer_types = text.get("layer_types") or ()
    if SLIDING in layer_types and set(layer_types) <= {FULL, SLIDING}:
        for name, period in {
            "full": [FULL],
            "sliding": [SLIDING],
            "full first": [FULL, SLIDING],
        }.items():
            types = (period * len(layer_types))[: len(layer_types)]
            variations[name] = {"layer_types": types, "sliding_window": VARIED_WINDOW}
    else:
        variations["window"] = {"sliding_window": VARIED_WINDOW}
    rope = text.get("rope_parameters") or {}
    if rope.get("rope_type") == "default":
        linear = {"rope_type": "linear", "factor": 4.0}
        yarn = linear | {"rope_type": "yarn", "original_max_position_embeddings": 1024}
        variations["linear"] = {"rope_parameters": rope | linear}
        variations["yarn"] = {"rope_parameters": rope | yarn}
    if "rope_interleave" in text:
        variations["interleave"] = {"rope_interleave": not text["rope_interleave"]}
    return variations


def compare_variations(name: str, directory: Path) -> dict[str, tuple[str, str]]:
    """Return what `compare` would, on a short prompt, for each of `list_variations`."""
    saved = AutoConfig.for_model(**config_of(name, {})).to_dict()
    results = {}
    for variation, changes in list_variations(saved.get("text_config") or saved).items():
        config = config_of(name, {})
        config.get("text_config", config).update(changes)
        path = directory / variation
        try:
            wanted = make_reference(config, path, VARIED_LENGTH)
        except _REFERENCE_ERRORS as error:
            results[variation] = UNKNOWN, str(error)
            continue
        try:
            make_skeleton(path)
            found = difference(path, wanted)
        except ExecutorError as error:
            results[variation] = REFUSED, str(error)
            continue
        results[variation] = (SAME, "") if found < TOLERANCE else (OTHER, f"by {found:.3g}")
    return results


if __name__ == "__main__":
    gc.freeze()
    found, reason = compare(sys.argv[1], Path(sys.argv[2]))
    if found == SAME:
        for variation, (result, why) in compare_variations(sys.argv[1], Path(sys.argv[2])).items():
            if result == OTHER:
                found, reason = OTHER, f"with the variation {variation!r} {why}"
    print(reason, file=sys.stderr)
    print(found)
