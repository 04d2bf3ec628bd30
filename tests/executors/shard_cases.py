"""Tiny MLX models that four ranks can share, and requests on which to compare groups."""

import copy
from pathlib import Path
from typing import Any

import numpy as np

from pxd.engine.blocks import BLOCK_TOKENS
from tests.executors.scheduled import Guesser, ScheduledPipeline
from tests.tiny_configs import CONFIGS
from tests.tiny_models import make_in_process

TOLERANCE = 1e-4
_WIDER = {
    "num_attention_heads": 8,
    "num_key_value_heads": 4,
    "num_attention_groups": 4,
    "linear_num_key_heads": 4,
    "linear_num_value_heads": 8,
    "num_heads": 8,
    "index_n_heads": 16,
}


def widened(config: dict[str, Any]) -> dict[str, Any]:
    """Give it four units, also if it is quantised in groups of 32."""
    made = copy.deepcopy(config)
    for name, value in config.items():
        if isinstance(value, dict):
            made[name] = widened(value)
        elif name in _WIDER:
            made[name] = _WIDER[name]
        elif value and name.endswith(("intermediate_size", "ffn_hidden_size", "expert_dim")):
            made[name] = 128
    if made.get("model_type") == "qwen2":  # It has no setting for the size of heads.
        made["hidden_size"] = 128
    if "kv_lora_rank" in made:
        made["num_key_value_heads"] = made["num_attention_heads"]
    return made


def make_model(family: str, path: Path, quantize: str = "") -> Path:
    config = widened(CONFIGS[family])
    return make_in_process(family, path, quantize=quantize, noise=0.1, config=config)


def logprobs(pipeline: ScheduledPipeline) -> np.ndarray:
    """Those of the likeliest tokens: of a prompt in chunks, of a batch with a prefix hit, and with
    draft tokens."""
    prompt, known = [n * n % 251 for n in range(BLOCK_TOKENS + 40)], list[int]()
    pipeline.start(lambda: Guesser(known), prefill_chunk=BLOCK_TOKENS // 2 + 5)
    outputs = pipeline.run([prompt], 4)
    outputs += pipeline.run([prompt[:-3], prompt[:3], prompt[:20]], 4)
    assert outputs[1].cached == BLOCK_TOKENS
    known += prompt + outputs[0].tokens
    outputs += pipeline.run([prompt], 4, drafts=3)
    assert any(row.num_samples > 1 for step in pipeline.steps for row in step.rows)
    return np.array([[[logprob for _, logprob in top] for top in each.top] for each in outputs])
