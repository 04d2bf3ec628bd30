"""Runs a model on transformers with none of pxd's code, for `pxd doctor --full`."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from transformers import AutoModelForCausalLM

CHUNK = 1024


def load(path: Path) -> Callable[[Sequence[int], Sequence[int]], Iterator[np.ndarray]]:
    model: Any = AutoModelForCausalLM.from_pretrained(path, dtype="auto")
    return partial(_score, model.to("cuda" if torch.cuda.is_available() else "cpu").eval())


@torch.inference_mode()
def _score(model: Any, prompt: Sequence[int], tokens: Sequence[int]) -> Iterator[np.ndarray]:
    cache = None
    for new in (prompt, *([token] for token in tokens[:-1])):
        for chunk in torch.tensor([new], device=model.device).split(CHUNK, dim=1):
            output = model(chunk, past_key_values=cache, use_cache=True, logits_to_keep=1)
            cache = output.past_key_values
        yield output.logits[0, -1].float().cpu().numpy()
