"""Runs a model on transformers with none of pxd's code, for `pxd doctor --full`."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from inspect import signature
from pathlib import Path
from typing import Any

import numpy as np
import torch
from transformers import AutoModelForCausalLM

MAX_CHUNK_TOKENS = 1024
"""The max prompt tokens per forward pass."""


def load(path: Path) -> Callable[[Sequence[int], Sequence[int]], Iterator[np.ndarray]]:
    """Load the model in `path`, and return `_score` bound to that model."""
    model: Any = AutoModelForCausalLM.from_pretrained(path, dtype="auto")
    return partial(_score, model.to("cuda" if torch.cuda.is_available() else "cpu").eval())


@torch.inference_mode()
def _score(model: Any, prompt: Sequence[int], tokens: Sequence[int]) -> Iterator[np.ndarray]:
    """Yield the float32 logits ``(vocab,)`` that precede each of the `tokens` after `prompt`."""
    # transformers 5.19, and code that comes with a model, have the older name.
    cache_name = "cache" if "cache" in signature(model.forward).parameters else "past_key_values"
    cache = None
    decode_steps = [[token] for token in tokens[:-1]]
    for step_tokens in (prompt, *decode_steps):
        for chunk in torch.tensor([step_tokens], device=model.device).split(
            MAX_CHUNK_TOKENS, dim=1
        ):
            output = model(chunk, use_cache=True, logits_to_keep=1, **{cache_name: cache})
            cache = getattr(output, cache_name)
        yield output.logits[0, -1].float().cpu().numpy()
