"""Compares all logits of groups with those of one node, in float32, on MLX.

    python -m tests.executors.group_matrix [--only PART] [NAME...]

Prints the max difference in each case, or why the model is not grouped. The parts:

  families       today's families, with and without images; also against transformers
  architectures  every architecture that MLX groups
  formats        every format of quantised weights, in a dense model and in one with experts
  ring           every architecture that MLX groups, over its ring
"""

import argparse
import itertools
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
import transformers

from pxd.executors.backends import Backend
from pxd.executors.mlx.tensor_parallel import sharding as mlx_sharding
from pxd.executors.protocol import ExecutorError, ModelDescription
from pxd.planning.model import Sharding
from pxd.scheduler.blocks import BLOCK_TOKENS
from tests.executors import family_matrix, image_matrix
from tests.executors.families import FAMILIES, FURTHER, Family, Reference
from tests.executors.loading.quantized_models import in_mxfp4, stored_as
from tests.executors.rewritten import save_changed
from tests.executors.scheduled import ScheduledPipeline
from tests.executors.stored_formats import FORMATS, Format
from tests.executors.tensor_parallel import shard_cases
from tests.executors.tensor_parallel.shard_cases import TOLERANCE, logits
from tests.executors.tensor_parallel.thread_group import load_groups
from tests.support import vision_models
from tests.support.tiny_configs import (
    FULL,
    SLIDING,
)
from tests.support.tiny_models import QUANTIZATIONS
from tests.support.torch_models import MLX_VLM_ONLY, make_torch_model

LENGTH = 3 * BLOCK_TOKENS - 2
FOUR_KV_HEADS = {"num_attention_heads": 8, "num_key_value_heads": 4}
WIDE = FOUR_KV_HEADS | {"num_hidden_layers": 2, "hidden_size": 128, "head_dim": 32}
WIDE |= {"intermediate_size": 512, "moe_intermediate_size": 256}
"""Sizes that four ranks can share also in quantised weights."""
OTHERS = {
    "Llama with biases": Family("llama", {"attention_bias": True, "mlp_bias": True}),
}
"""Their settings change how they are divided."""

AnyReference = Reference | image_matrix.ImageReference


class Model(NamedTuple):
    """`make` saves it in a directory, and returns transformers' model too if that is compared."""

    name: str
    make: Callable[[Path], Path | AnyReference]
    must_group: bool = False


def with_four_kv_heads(family: Family) -> Family:
    """So that shares can be unequal. Latent attention has as many as it has heads."""
    if family.architecture.startswith(("deepseek", "glm_moe_dsa", "kimi")):
        return family
    heads = dict(FOUR_KV_HEADS)
    if "num_global_key_value_heads" in family.changes:
        heads["num_global_key_value_heads"] = 4
    return family._replace(changes=family.changes | heads)


def families() -> Iterator[Model]:
    def seeing(name: str, path: Path) -> image_matrix.ImageReference:
        return image_matrix.ImageReference(vision_models.make_vision_model(name, path))

    for name, family in (FAMILIES | OTHERS | FURTHER).items():
        if family.architecture not in MLX_VLM_ONLY:
            yield Model(name, partial(Reference, with_four_kv_heads(family)))
    for name in vision_models.FAMILIES:
        yield Model(f"{name} with images", partial(seeing, name))


def architectures() -> Iterator[Model]:
    for name in sorted(mlx_sharding.TESTED_MODELS):
        yield Model(name, partial(shard_cases.make_model, name), must_group=True)


def quantize(base: Path, form: Format) -> Path:
    return save_changed(base, partial(stored_as, form), form.said, base.with_name("stored"))


def make_gpt_oss(path: Path) -> Path:
    base = make_torch_model("gpt_oss", path, **WIDE, layer_types=[SLIDING, FULL])
    return in_mxfp4(base, path.with_name("stored"))


def formats() -> Iterator[Model]:
    def make(architecture: str, form: Format, path: Path) -> Path:
        return quantize(Reference(Family(architecture, WIDE), path).path, form)

    for name, forms in FORMATS.items():
        for number, form in enumerate(forms, 1):
            yield Model(f"{name} ({number})", partial(make, "qwen3", form))
            yield Model(f"{name} ({number}), experts", partial(make, "qwen3_moe", form))
    for name, bits in itertools.product(("qwen3_moe", "qwen3_5_moe", "gpt_oss"), QUANTIZATIONS):
        # With seed 0, a router scores two experts equally, and rounding chooses between them.
        made = partial(shard_cases.make_model, name, quantize=bits, seed=1)
        yield Model(f"MLX: {bits}, {name}", made, must_group=True)
    yield Model("MXFP4 of gpt-oss", make_gpt_oss)


def divisions(sharding: Sharding) -> list[tuple[int, ...]]:
    """Equal shares of two ranks, as far as possible; then unequal ones of three."""
    units = sharding.units
    halves = (units // 2, units - units // 2)
    return [halves, (1, units - 2, 1)] if units > 3 else [halves]


def pipelines(
    path: Path, description: ModelDescription, *, staged: bool
) -> Iterator[tuple[str, ScheduledPipeline]]:
    """The whole model on a group; then, if `staged`, a group as each of up to three stages."""
    layers, splits, shares = description.layers, description.splits, divisions(description.sharding)
    for own in shares:
        yield ":".join(map(str, own)), load_groups(path, (0, layers), "mlx", [own])
    if staged and (cuts := sorted({*splits[len(splits) // 3 :][:1], *splits[-1:]})):
        units = description.sharding.units
        stages = [(units - 1, 1), shares[0], (1, units - 1)][-1 - len(cuts) :]
        yield f"{len(stages)} stages", load_groups(path, (0, *cuts, layers), "mlx", stages)


def cases(reference: AnyReference, pipeline: ScheduledPipeline) -> Iterator[tuple[str, float]]:
    """Those of the other matrices, up to KV offloading, which the ranks' daemons take part in."""
    if isinstance(reference, Reference):
        return itertools.islice(family_matrix.cases(reference, pipeline, LENGTH), 4)
    return image_matrix.cases(reference, pipeline)


def check(model: Model, made: Path | AnyReference) -> bool:
    """Print a line. Returns whether all groups are right, or the model may be refused and is."""
    path, reference = (made, None) if isinstance(made, Path) else (made.path, made)
    print(f"{model.name}:", end=" ", flush=True)
    try:
        description = Backend("mlx").describe(path)
        alone = load_groups(path, (0, description.layers), "mlx", [()])
    except ExecutorError as error:
        print(f"does not run: {error}")
        return not model.must_group and model.name not in FAMILIES
    if description.sharding.units < 2:
        print(f"not grouped: {description.sharding.refusal}")
        return not model.must_group and bool(description.sharding.refusal)
    errors = {}
    try:
        wanted = logits(alone)
        for label, pipeline in pipelines(path, description, staged=reference is not None):
            errors[label] = float(np.abs(logits(pipeline) - wanted).max())
        if reference is not None:
            errors["transformers"] = float(np.max([e for _, e in cases(reference, pipeline)]))
    except (ExecutorError, AssertionError) as error:
        print(f"FAILED: {error}")
        return False
    right = all(error < TOLERANCE for error in errors.values())
    print(*(f"{label} {error:.0e}," for label, error in errors.items()), "ok" if right else "WRONG")
    return right


def main() -> int:
    parts = {"families": families, "architectures": architectures, "formats": formats}
    parser = argparse.ArgumentParser(
        "scripts/check families --groups",
        description=__doc__.partition("[NAME...]")[2],
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="only names that begin like this")
    parser.add_argument("--only", choices=[*parts, "ring"], action="append")
    given = parser.parse_args()
    chosen, names = given.only or [*parts, "ring"], tuple(given.names) or ""
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    results = []
    for model in (model for part in parts if part in chosen for model in parts[part]()):
        if model.name.startswith(names):
            with tempfile.TemporaryDirectory(prefix="pxd-families-") as directory:
                made = model.make(Path(directory, "model"))
                results.append(check(model, made))
    on_ring = [
        name for name in (*sorted(mlx_sharding.TESTED_MODELS), "images") if name.startswith(names)
    ]
    if "ring" in chosen and on_ring:
        for ranks, some in (("2", on_ring), ("3", on_ring[:1]), ("4", on_ring[:1])):
            command = [
                sys.executable,
                "-m",
                "tests.executors.mlx.mlx_ring",
                "--ranks",
                ranks,
                *some,
            ]
            results.append(subprocess.run(command, check=False).returncode == 0)
    if not results:
        parser.error("no model has such a name")
    print(f"{results.count(False)} of {len(results)} failed")
    return not all(results)


if __name__ == "__main__":
    sys.exit(main())
