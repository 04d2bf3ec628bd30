"""Compares each family with transformers, on each executor and whatever befalls a request.

    python -m tests.backends.family_matrix [--no-daemons] [--executor KIND] [FAMILY...]

Prints the max difference of log probabilities in each case.
"""

import argparse
import json
import os
import random
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import httpx
import numpy as np

from pxd.executors.protocol import ExecutorError
from pxd.scheduler.blocks import BLOCK_TOKENS, blocks_for, round_down_to_blocks
from pxd.scheduler.state_checkpoints import LONG_TURN, TAIL_TOKENS
from pxd.worker.backend import Backend
from tests.backends.families import FAMILIES, FURTHER, LAYERS, Reference
from tests.backends.scheduled import Proposer, ScheduledPipeline
from tests.e2e.daemons import DEADLINE_S, cluster
from tests.pipeline.driven_head import Answer
from tests.support.torch_models import MLX_VLM_ONLY

KINDS = ("mlx", "torch")
TOLERANCE = 1e-3
LENGTH = 34 * BLOCK_TOKENS - 2
"""Beyond every window and every indexer's budget. The third output token needs a new block."""
OUTPUT_TOKENS, STREAMED_TOKENS = 12, 64


def text(seed: int, length: int) -> list[int]:
    return random.Random(seed).choices(range(256), k=length)


def load(path: Path, kind: str, stages: int) -> ScheduledPipeline:
    """Load with KV offloading. Raises `ExecutorError`."""
    splits = Backend(kind).describe(path).splits if stages > 1 else ()
    cuts = [cut for cut in (2, 4, *splits) if cut in splits]
    bounds = (0, *sorted([*dict.fromkeys(cuts)][: stages - 1]), LAYERS)
    if len(bounds) <= stages:
        raise ExecutorError(f"it cannot be cut into {stages} stages")
    offloaded = tempfile.mkdtemp(dir=path.parent)
    return ScheduledPipeline.load(
        path, bounds, [kind], offload_bytes=1 << 26, offload_directory=offloaded
    )


def difference(reference: Reference, prompt: Sequence[int], output: Answer) -> float:
    """The max difference from transformers, over the likeliest tokens at each position."""
    wanted = reference.logprobs(prompt, output.tokens)
    errors = [np.abs(np.sort(wanted)[:, -1] - output.logprobs)]
    for row, top in zip(wanted, output.top, strict=True):
        errors.append(np.abs([row[token] - logprob for token, logprob in top]))
    return float(np.concatenate(errors).max())


def cases(
    reference: Reference, pipeline: ScheduledPipeline, length: int = LENGTH
) -> Iterator[tuple[str, float]]:
    """Each case's name and difference. Raises `AssertionError` if the case did not come about."""
    prompt, count = text(0, length), OUTPUT_TOKENS
    checkpoint = length - TAIL_TOKENS
    if pipeline.state_blocks and checkpoint >= LONG_TURN:
        checkpoint = round_down_to_blocks(checkpoint)  # as in `CheckpointManager.plan_saves`

    def run(*prompts: list[int], drafts: int = 0) -> tuple[list[Answer], float]:
        outputs = pipeline.run(prompts, count, drafts=drafts)
        pairs = zip(prompts, outputs, strict=True)
        return outputs, float(np.max([difference(reference, *pair) for pair in pairs]))

    known: list[int] = []
    pipeline.start(lambda: Proposer(known), prefill_chunk=700)
    (first,), error = run(prompt)
    yield "alone", error

    (hit,), error = run(prompt[:checkpoint] + text(1, 30))
    assert hit.cached == checkpoint, "no prefix hit"
    yield "prefix hit", error

    # Two of these fill windows of 128 and 1,024 positions while they decode.
    pipeline.steps.clear()
    _, error = run(prompt, prompt[:3], prompt[:125], prompt[:1021])
    assert any(sum(row.num_tokens == 1 for row in step.rows) > 1 for step in pipeline.steps), (
        "no batch"
    )
    yield "batch", error

    known += prompt + first.tokens
    pipeline.steps.clear()
    (guessed,), error = run(prompt, drafts=4)
    rows = [row for step in pipeline.steps for row in step.rows]
    assert sum(row.num_tokens for row in rows) >= length - guessed.cached + count, (
        "none was rejected"
    )
    assert sum(row.num_samples > 0 for row in rows) < count, "no draft token was accepted"
    yield "draft tokens", error

    pipeline.start()
    (loaded,), error = run(prompt)
    on_disk = checkpoint if pipeline.state_blocks else round_down_to_blocks(length)
    assert loaded.cached == on_disk, "nothing was offloaded"
    yield "offloaded", error

    blocks = blocks_for(length) + 2
    pipeline.start(kv_tokens=blocks * BLOCK_TOKENS, offload_slots=0, max_in_flight=1)
    _, error = run(prompt, text(2, BLOCK_TOKENS - 8))
    assert sum(len(step.new_requests) for step in pipeline.steps) > 2, "no preemption"
    yield "preempted", error


def after_a_kill(
    reference: Reference, pipeline: ScheduledPipeline, kind: str, stages: int
) -> float:
    """Kill an executor of real daemons during a completion. `pipeline` only tells its tokens."""
    prompt = text(0, LENGTH)
    pipeline.start()
    tokens = pipeline.run([prompt], STREAMED_TOKENS)[0].tokens
    wanted = reference.logprobs(prompt, tokens).max(-1)
    body: dict[str, Any] = {"prompt": prompt, "max_tokens": STREAMED_TOKENS, "ignore_eos": True}
    body |= {"temperature": 0, "logprobs": 0, "stream": True}
    options = ["--executor", kind, "--model", str(reference.path), "--memory", "0.5"]
    options += ["--max-layers", str(LAYERS // stages)]
    root, found = Path(tempfile.mkdtemp(dir=reference.path.parent)), list[float]()
    with cluster(root, ["ann", "bob", "cat"][:stages], *options) as daemons:
        victims, url = daemons[stages // 2].executors(), f"{daemons[0].url}/v1/completions"
        with httpx.stream("POST", url, json=body, timeout=DEADLINE_S) as response:
            for line in response.raise_for_status().iter_lines():
                if line.startswith("data: {"):
                    logprobs = json.loads(line.removeprefix("data: "))["choices"][0]["logprobs"]
                    found += logprobs["token_logprobs"] if logprobs else []
                while found and victims:
                    victims.pop().kill()
        assert "resumed after a failure" in daemons[0].log, "the kill came too late"
    return float(np.abs(wanted - found).max())


def check(name: str, reference: Reference, kind: str, stages: int, *, daemons: bool) -> bool:
    """Print one line. Returns whether the model is right, or may be refused and is."""
    print(f"{name}, {kind}, {stages} stages:", end=" ", flush=True)
    try:
        pipeline = load(reference.path, kind, stages)
    except ExecutorError as error:
        print(f"refused: {error}")
        return name in FURTHER or (kind == "torch" and FAMILIES[name].architecture in MLX_VLM_ONLY)
    try:
        errors = dict(cases(reference, pipeline))
        if daemons:
            errors["killed"] = after_a_kill(reference, pipeline, kind, stages)
    except AssertionError as error:
        print(f"FAILED: {error}")
        return False
    right = all(error < TOLERANCE for error in errors.values())
    print(*(f"{case} {error:.0e}," for case, error in errors.items()), "ok" if right else "WRONG")
    return right


def main() -> int:
    families = FAMILIES | FURTHER
    parser = argparse.ArgumentParser(prog="scripts/check families")
    parser.add_argument("names", nargs="*", metavar="FAMILY", help="; ".join(families))
    parser.add_argument("--executor", choices=KINDS)
    parser.add_argument("--no-daemons", action="store_true", help="leave out `kill -9`")
    given = parser.parse_args()
    if unknown := set(given.names) - set(families):
        parser.error(f"no such family: {', '.join(unknown)}")
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    results = []
    for name in given.names or families:
        with tempfile.TemporaryDirectory(prefix="pxd-families-") as directory:
            daemons = name in FAMILIES and not given.no_daemons
            for kind in [given.executor] if given.executor else KINDS:
                reference = Reference(families[name], Path(directory, kind, "model"), kind)
                for stages in (1, 3):
                    results.append(check(name, reference, kind, stages, daemons=daemons))
    return not all(results)


if __name__ == "__main__":
    sys.exit(main())
