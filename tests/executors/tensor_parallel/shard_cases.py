"""Tiny MLX models that four ranks can share, and requests on which to compare groups."""

import copy
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np

from pxd.executors.sampling.sampler import Sampler
from pxd.scheduler.blocks import BLOCK_TOKENS
from tests.executors.scheduled import Guesser, Output, ScheduledPipeline
from tests.support.tiny_configs import CONFIGS
from tests.support.tiny_models import make_in_process

TOLERANCE = 1e-4
OUTPUT_TOKENS = 4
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
    if made.get("model_type") == "minimax_m3":  # Each head of its indexer serves one KV head.
        made["index_n_heads"] = made["num_key_value_heads"]
    if "kv_lora_rank" in made:
        made["num_key_value_heads"] = made["num_attention_heads"]
    return made


def make_model(family: str, path: Path, quantize: str = "", seed: int = 0) -> Path:
    config = widened(CONFIGS[family])
    return make_in_process(family, path, quantize=quantize, seed=seed, noise=0.1, config=config)


def logits(pipeline: ScheduledPipeline) -> np.ndarray:
    """All logits from which tokens are sampled, ``(samples, vocab)``: after a prompt in chunks, in
    a batch with a prefix hit, and with draft tokens."""
    prompt, known = [n * n % 251 for n in range(BLOCK_TOKENS + 40)], list[int]()
    found: dict[tuple[int, int], np.ndarray] = {}
    start = Sampler.start

    def record(sampler: Any, values: Any, states: Any, positions: Any, requests: Any) -> Any:
        (rows,) = sampler._ops.to_numpy(sampler._ops.float32(values))
        # After a rejected draft token, a position is sampled again.
        found.update(zip(zip(requests, positions, strict=True), rows.copy(), strict=True))
        return start(sampler, values, states, positions, requests)

    def run(*prompts: list[int], drafts: int = 0) -> tuple[list[Output], list[np.ndarray]]:
        found.clear()
        outputs = pipeline.run(prompts, OUTPUT_TOKENS, drafts=drafts)
        pairs = zip(sorted({request for request, _ in found}), map(len, prompts), strict=True)
        return outputs, [
            found[request, n + i] for request, n in pairs for i in range(OUTPUT_TOKENS)
        ]

    pipeline.start(lambda: Guesser(known), prefill_chunk=BLOCK_TOKENS // 2 + 5)
    with mock.patch.object(Sampler, "start", record):
        (first,), alone = run(prompt)
        (hit, *_), batch = run(prompt[:-3], prompt[:3], prompt[:20])
        known += prompt + first.tokens
        _, guessed = run(prompt, drafts=3)
    assert hit.cached == BLOCK_TOKENS, "no prefix hit"
    assert any(row.num_samples > 1 for step in pipeline.steps for row in step.rows), "no drafts"
    return np.array([*alone, *batch, *guessed])
