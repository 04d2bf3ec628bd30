"""Adds a random MTP head to a tiny model, and runs mlx-vlm's own loop with it.

    python -m tests.backends.mlx.mlx_mtp DIRECTORY

It needs a process of its own, since mlx-vlm as a whole replaces parts of transformers.
"""

import json
import re
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any

import mlx.core as mx
import numpy as np
from mlx.utils import tree_flatten

from pxd.models.describe import describe_files
from pxd.patches import cache_transformers_index, hide_torch
from pxd.wire import MAX_MTP_TOKENS

PROMPT = np.random.default_rng(0).integers(0, 256, 270).tolist()
PROMPTS = {"makers": PROMPT, "repository": PROMPT[:3]}
"""For each source of a head. After a short one, every entry of its KV cache matters."""
OUTPUT_TOKENS = 30
LIKELY_TOKENS = 5
"""The model and its head choose among so few, so that they sometimes agree."""
HEAD_FILE = "model-mtp.safetensors"


def as_published(weights: dict[str, mx.array], kind: str, layers: int) -> dict[str, mx.array]:
    """Give a drafter's parameters the names and shapes that they have in the makers' files."""
    for name in [name for name in weights if name.endswith("switch_mlp.gate_proj.weight")]:
        mlp = name.partition(".switch_mlp")[0]
        parts = {
            part: weights.pop(f"{mlp}.switch_mlp.{part}.weight")
            for part in ("gate_proj", "up_proj", "down_proj")
        }
        if kind == "glm_moe_dsa":
            for part, experts in parts.items():
                weights |= {f"{mlp}.experts.{n}.{part}.weight": w for n, w in enumerate(experts)}
        else:
            weights[f"{mlp}.experts.down_proj"] = parts.pop("down_proj")
            weights[f"{mlp}.experts.gate_up_proj"] = mx.concatenate([*parts.values()], axis=1)
    if kind != "glm_moe_dsa":
        return {f"mtp.{name}": each for name, each in weights.items()}
    keys, values = (weights.pop(f"mtp.self_attn.{n}.weight") for n in ("embed_q", "unembed_out"))
    both = mx.concatenate([keys.swapaxes(1, 2), values], axis=1)
    weights["mtp.self_attn.kv_b_proj.weight"] = both.flatten(0, 1)
    weights["mtp.shared_head.norm.weight"] = weights.pop("mtp.shared_head_norm.weight")
    return {re.sub("^mtp", f"model.layers.{layers}", name): w for name, w in weights.items()}


def load_target(path: Path) -> Any:
    """mlx-vlm's language model. Its loader would expect a vision encoder."""
    from mlx_vlm.utils import load_config, load_model

    from pxd.backends.mlx.loader import check_weights

    config = load_config(path)
    if config["model_type"] == "qwen4_exp_text":
        model = check_weights(path, describe_files(path))
        unused = dict.fromkeys(("image_token_id", "video_token_id", "vision_start_token_id"), -1)
        vision = SimpleNamespace(spatial_merge_size=2)
        model.language_model.config = SimpleNamespace(vision_config=vision, **unused)
        return model
    with TemporaryDirectory() as scratch:
        Path(scratch, "config.json").write_text(json.dumps(config.get("text_config", config)))
        Path(scratch, "model.safetensors").symlink_to(path / "model.safetensors")
        return load_model(Path(scratch))


def main(path: Path) -> None:
    """Writes `HEAD_FILE`; the same head as a repository of its own, in 4 bits, to head/; and the
    greedy output for `PROMPTS` to expected.txt, with the draft tokens of each round."""
    from mlx_vlm.speculative.drafters.mtp_split import get_mtp_splitter
    from mlx_vlm.speculative.mtp import _mtp_rounds
    from mlx_vlm.utils import get_model_and_args, load_config, load_model

    weights: Any = mx.load(str(path / "model.safetensors"))
    mx.eval(weights)
    weights["lm_head.weight"][LIKELY_TOKENS:] = 0
    mx.save_safetensors(str(path / "model.safetensors"), weights)
    model, config = load_target(path), load_config(path)

    splitter = get_mtp_splitter(source_config=config)
    text = splitter.read_text_config(config)
    settings = {"model_type": splitter.output_model_type, "text_config": text}
    package, _ = get_model_and_args(settings)
    mx.random.seed(0)
    parameters = tree_flatten(package.Model(package.ModelConfig.from_dict(settings)).parameters())
    head = {name: each + 0.2 * mx.random.normal(each.shape) for name, each in parameters}
    head = as_published(head, config["model_type"], text["num_hidden_layers"])
    mx.save_safetensors(str(path / HEAD_FILE), head)
    splitter.split(str(path), str(path / "head"), q_bits=4, q_group_size=32)

    def run(drafter: Any, source: str) -> tuple[list[int], list[list[int]]]:
        drafts, draft_block = [], drafter.draft_block

        def recorded(*args: Any, **kwargs: Any) -> mx.array:
            drafts.append(draft_block(*args, **kwargs))
            # For accepted tokens, the loop would keep the KV from the head's own hidden states.
            # pxd runs them again with the model's.
            for cache in drafter._cache:
                cache.trim(drafter._round_appended)
            if hasattr(drafter, "_next_position"):
                drafter._next_position -= drafter._round_appended
            drafter._round_appended = 0
            return drafts[-1]

        drafter.draft_block, drafter.prefer_requested_block_size = recorded, True
        cache, prompt = model.language_model.make_cache(), mx.array([PROMPTS[source]])
        output = model.language_model(prompt, cache=cache, return_hidden=True)
        first = output.logits[0, -1].argmax().item()
        rounds = _mtp_rounds(
            model,
            drafter,
            cache,
            output.hidden_states[-1],
            {},
            prompt_tokens=prompt,
            first_bonus=first,
            max_tokens=OUTPUT_TOKENS,
            sampler=lambda logits: logits.argmax(-1),
            draft_block_size=MAX_MTP_TOKENS + 1,
            greedy_sampling=True,
        )
        return [first, *(token for token, _ in rounds)], [each[0].tolist() for each in drafts]

    drafters = {"makers": splitter.load(path), "repository": load_model(path / "head")}
    results = {source: run(drafter, source) for source, drafter in drafters.items()}
    (path / "expected.txt").write_text(json.dumps(results))


if __name__ == "__main__":
    hide_torch()
    cache_transformers_index()
    main(Path(sys.argv[1]))
