"""Speculative decoding: one stream over three nodes, with and without a draft model.

The draft model was made of the bundled model's first two layers, in `scripts/train_demo_model`:

    python train.py --out DIR --start ../../pxd/models/demo --layers 2 --steps 700 --seed 3 \\
      --weight counting=4 --weight times_table=2 --weight recitation=3 --weight repetition=2

One with negated logits shows what rejected draft tokens cost.
"""

import shutil
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from scripts.benchmarks import models
from scripts.benchmarks.bench import Bench, alternate, say
from scripts.benchmarks.delay import switch
from scripts.benchmarks.errors import CannotRun
from scripts.benchmarks.nodes import Cluster, cluster

MODEL, LAYERS, NODES = "demo", 8, 3
WEIGHTS = Path(__file__).parent / "draft_weights"
NORM = "model.norm.weight"
OUTPUT_TOKENS = 48
QUESTIONS = (
    "Count from 3 to 27.",
    "Tell me a story.",
    "Say the times table of 7.",
    "Write a poem.",
    "Count down from 20.",
    "Say the alphabet.",
)
"""Their completions have at least `OUTPUT_TOKENS` tokens."""


def run(bench: Bench) -> None:
    try:
        with switch(bench.root) as links, ExitStack() as stack:
            say(f"    1 stream over {NODES} nodes, with a draft and without")
            speculative, plain = (
                stack.enter_context(
                    cluster(bench.new_path("draft"), Path(MODEL), LAYERS, NODES, links=links)
                )
                for _ in range(2)
            )

            def rate(served: Cluster) -> Callable[[int], float]:
                return lambda number: (
                    1 / served.generate((QUESTIONS[number],), OUTPUT_TOKENS).token_s
                )

            def compare(key: str, what: str, delay_ms: int) -> None:
                links.delay_s = delay_ms / 1e3
                for served in (speculative, plain):
                    rate(served)(0)  # the head learns how long a pass takes now
                ours, theirs = alternate(len(QUESTIONS), rate(speculative), rate(plain))
                what = f"1 stream, {delay_ms} ms links, {what} vs none"
                bench.compare(key, what, "tokens/s", ours, theirs, more_is_better=True)
                links.delay_s = 0.0

            speculative.use(MODEL, _draft(bench.root / "good"))
            for delay in (5,) if bench.quick else (0, 1, 5, 20):
                compare(f"draft.{delay}", "a draft", delay)
            speculative.use(MODEL, _draft(bench.root / "contrary", sign=-1))
            compare("draft.wrong", "a draft that is always wrong", 5)
    except CannotRun as error:
        bench.skip("draft", "all of it", str(error))


def _draft(directory: Path, sign: int = 1) -> Path:
    """Write the draft model, with its logits multiplied by `sign`."""
    import mlx.core as mx

    directory.mkdir()
    for name in models.TOKENIZER_FILES:
        shutil.copy(models.DEMO / name, directory / name)
    shutil.copy(WEIGHTS / "config.json", directory / "config.json")
    weights: dict[str, Any] = mx.load(str(WEIGHTS / "model.safetensors"))  # type: ignore[assignment]
    weights[NORM] = sign * weights[NORM]
    mx.save_safetensors(str(directory / "model.safetensors"), weights, metadata={"format": "mlx"})
    return directory
