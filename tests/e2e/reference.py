"""Prints what mlx-lm generates with whole models in one process.

    python -m tests.e2e.reference MODEL_DIR,… MAX_TOKENS QUESTION...

One JSON list per model with an object per question: its tokens, and the text that they decode to.
(Its own streaming text shows ids beyond the tokenizer's vocabulary as exclamation marks.) The
configuration is read as pxd reads it; `tests/backends/contract/test_transformers.py` checks that.
"""

import json
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from pxd.patches import cache_transformers_index, hide_torch

hide_torch()
cache_transformers_index()

import mlx_lm  # noqa: E402
from mlx_lm.utils import load_tokenizer  # noqa: E402

from pxd.backends.mlx.loader import load_stage  # noqa: E402
from pxd.models.describe import describe_files  # noqa: E402


def generate(path: Path, count: int, questions: Sequence[str]) -> Iterator[dict[str, Any]]:
    checkpoint = describe_files(path)
    model = load_stage(path, checkpoint, 0, checkpoint.layers, lambda _: None).stage.model
    tokenizer = load_tokenizer(path)
    for question in questions:
        prompt = tokenizer.apply_chat_template(
            [{"role": "user", "content": question}], add_generation_prompt=True
        )
        tokens = [
            response.token
            for response in mlx_lm.stream_generate(model, tokenizer, prompt, count)
            if response.finish_reason != "stop"
        ]
        yield {"text": tokenizer.decode(tokens), "tokens": tokens}


def main(directories: str, count: str, *questions: str) -> None:
    paths = map(Path, directories.split(","))
    print(json.dumps([[*generate(path, int(count), questions)] for path in paths]))


if __name__ == "__main__":
    main(*sys.argv[1:])
