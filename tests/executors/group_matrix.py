"""Compares groups with one node and with transformers, for each family and executor, in float32.

    python -m tests.executors.group_matrix [--executor KIND] [FAMILY...]

Prints the max difference of log probabilities in each case, or why the family is not grouped.
"""

import argparse
import itertools
import os
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.executors.backends import Backend
from pxd.executors.protocol import ExecutorError, ModelDescription
from pxd.planning.model import Sharding
from tests import vision_models
from tests.executors import family_matrix, image_matrix
from tests.executors.families import FAMILIES, FURTHER, Family, Reference
from tests.executors.scheduled import ScheduledPipeline
from tests.executors.thread_group import load_groups

TOLERANCE = 1e-4
LENGTH = 3 * BLOCK_TOKENS - 2
_BIASES = {"attention_bias": True, "mlp_bias": True}
OTHERS = {
    "Llama with biases": Family("llama", _BIASES),
    "Qwen2": Family("qwen2"),
    "Mixtral": Family("mixtral"),
    "Qwen2 MoE": Family("qwen2_moe"),
    "GLM-4.5": Family("glm4_moe"),
    "DeepSeek V2": Family("deepseek_v2"),
    "Gemma 3": Family("gemma3_text"),
    "Gemma 4 E2B": Family("gemma4_text"),
}
"""Each divides in a way of its own."""


def with_four_kv_heads(family: Family) -> Family:
    """So that shares can be unequal. Latent attention has as many as it has heads."""
    if family.architecture.startswith(("deepseek", "glm_moe_dsa", "glm5", "kimi", "qwen4")):
        return family
    heads = {"num_attention_heads": 8, "num_key_value_heads": 4}
    if "num_global_key_value_heads" in family.changes:
        heads["num_global_key_value_heads"] = 4
    return family._replace(changes=family.changes | heads)


def divisions(sharding: Sharding) -> list[tuple[int, ...]]:
    """Equal shares of two ranks, as far as possible; then unequal ones of three, or four equal."""
    units = sharding.units
    found = [(units // 2, units - units // 2)]
    if sharding.equal_only:
        ranks = [n for n in (2, 3, 4) if units % n == 0]
        return [(units // n,) * n for n in dict.fromkeys(ranks[:1] + ranks[-1:])]
    return [*found, (1, units - 2, 1)] if units > 3 else found


def pipelines(
    path: Path, kind: str, description: ModelDescription
) -> Iterator[tuple[str, ScheduledPipeline]]:
    """The whole model on a group; then groups as the first and the last of up to three stages."""
    layers, splits, shares = description.layers, description.splits, divisions(description.sharding)
    for own in shares:
        yield f"shares {own}", load_groups(path, (0, layers), kind, [own])
    if cuts := sorted({*splits[len(splits) // 3 :][:1], *splits[-1:]}):
        stages = [shares[-1], *[()] * (len(cuts) - 1), shares[0][::-1]]
        yield f"{len(stages)} stages", load_groups(path, (0, *cuts, layers), kind, stages)


def from_one_node(
    alone: ScheduledPipeline, grouped: ScheduledPipeline, prompt: Sequence[int]
) -> float:
    """The max difference of the likeliest tokens' log probabilities, while both decode."""
    tops = []
    for pipeline in (alone, grouped):
        pipeline.start()
        (output,) = pipeline.run([prompt], 4)
        tops.append([[logprob for _, logprob in top] for top in output.top])
    return float(np.abs(np.subtract(*tops)).max())


def cases(
    reference: Reference | image_matrix.ImageReference, pipeline: ScheduledPipeline
) -> Iterator[tuple[str, float]]:
    """Those of the other matrices, up to KV offloading, which rank 0 directs."""
    if isinstance(reference, Reference):
        return itertools.islice(family_matrix.cases(reference, pipeline, LENGTH), 4)
    return image_matrix.cases(reference, pipeline)


def check(name: str, reference: Reference | image_matrix.ImageReference, kind: str) -> bool:
    """Print a line for each pipeline. Returns whether all are right, or the family is refused."""
    path, right = reference.path, True
    try:
        description = Backend(kind).describe(path)
    except ExecutorError as error:
        print(f"{name}, {kind}: does not run: {error}")
        return name not in FAMILIES
    if description.sharding.units < 2:
        print(f"{name}, {kind}: not grouped: {description.sharding.refusal}")
        return bool(description.sharding.refusal)
    try:
        alone = load_groups(path, (0, description.layers), kind, [()])
        for label, pipeline in pipelines(path, kind, description):
            errors = {"one node": from_one_node(alone, pipeline, family_matrix.text(0, 20))}
            errors |= cases(reference, pipeline)
            close = all(error < TOLERANCE for error in errors.values())
            found = (f"{case} {error:.0e}," for case, error in errors.items())
            print(f"{name}, {kind}, {label}:", *found, "ok" if close else "WRONG", flush=True)
            right &= close
    except (ExecutorError, AssertionError) as error:
        print(f"{name}, {kind}: FAILED: {error}")
        return False
    return right


def main() -> int:
    families = FAMILIES | OTHERS | FURTHER
    seeing = {f"{name} with images": name for name in vision_models.FAMILIES}
    parser = argparse.ArgumentParser(prog="scripts/families --groups")
    parser.add_argument("names", nargs="*", metavar="FAMILY", help="; ".join(families | seeing))
    parser.add_argument("--executor", choices=family_matrix.KINDS)
    given = parser.parse_args()
    if unknown := set(given.names) - {*families, *seeing}:
        parser.error(f"no such family: {', '.join(unknown)}")
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    results = []
    for name in given.names or families | seeing:
        with tempfile.TemporaryDirectory(prefix="pxd-families-") as directory:
            path = Path(directory)
            reference = (
                image_matrix.ImageReference(vision_models.make_vision_model(seeing[name], path))
                if name in seeing
                else Reference(with_four_kv_heads(families[name]), path / "model")
            )
            kinds = [given.executor] if given.executor else family_matrix.KINDS
            results += [check(name, reference, kind) for kind in kinds]
    return not all(results)


if __name__ == "__main__":
    sys.exit(main())
