"""Tiny models with a built-in MTP head."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from tests.backends.llama_cpp.tiny import FAMILIES, FLASH_NEXT_MTP, VOCAB_SIZE, WIDTH, tiny_gguf
from tests.backends.scheduled import ScheduledPipeline

LAYERS = 12
WHOLE = (0, LAYERS)
SPLIT = (0, 4, 8, LAYERS)
OWN_ENDS = dict.fromkeys(("nextn.embed_tokens", "nextn.shared_head_head"), (WIDTH, VOCAB_SIZE))


def with_head(root: Path, family: str, *, own_ends: bool = False) -> Path:
    """Write a file whose head is like its fourth layer."""
    layer: Any = FAMILIES[family].layer
    block = layer(3) | OWN_ENDS if own_ends else dict(layer(3))
    # Among few keys, rounding would decide which ones an indexer takes.
    settings: dict[str, Any] = {"attention.indexer.top_k": 1024}
    if family == "qwen4exp":
        block |= FLASH_NEXT_MTP
        settings["attention.compress_ratios"] = [0, 0, 0, 4] * (LAYERS // 4) + [4]
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(FAMILIES, family, FAMILIES[family]._replace(mtp=block))
        return tiny_gguf(family, LAYERS, root, settings)


def start(path: Path, bounds: Sequence[int]) -> ScheduledPipeline:
    pipeline = ScheduledPipeline.load(path, bounds, ("llama.cpp",))
    pipeline.start()
    return pipeline
