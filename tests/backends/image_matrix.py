"""Compares each family that sees with transformers, on prompts with images.

    python -m tests.backends.image_matrix [--executors KIND,...] [FAMILY or DIRECTORY...]

Prints the max difference of log probabilities in each case, and then the same for each effect of
images if the stages are not told of it.
"""

import argparse
import dataclasses
import os
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import torch

from pxd.executors.protocol import ExecutorError
from pxd.models.vision import read_vision
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.worker.backend import Backend
from pxd.worker.batch_images import BatchImages
from tests.backends.scheduled import Proposer, ScheduledPipeline
from tests.pipeline.driven_head import Answer
from tests.support.vision_models import (
    FAMILIES,
    VisionPrompt,
    load_reference,
    make_vision_model,
    noise_png,
    reference_logits,
    reference_prompt,
)

TOLERANCE = 1e-4
OUTPUT_TOKENS, CHUNK = 5, 23
PIPELINES = ("torch", "torch,torch,torch", "mlx", "mlx,mlx,mlx", "torch,mlx,torch", "mlx,torch,mlx")


class ImageReference:
    """Prompts for the model in `path`, and transformers' answers in float32. Its tokenizer must
    have a token for each `x`.

    `prompt` has two images of different sizes, and a block ends in the middle of the second one,
    at `boundary`. `follow_up` has a longer question, and `swapped` other pixels in that image.
    """

    def __init__(self, path: Path) -> None:
        self.path, self._model = path, load_reference(path)
        self._known: dict[tuple[object, ...], np.ndarray] = {}
        second = self._prompt(0).spans[1]
        middle = second.start + second.num_tokens // 2
        self.boundary = (middle // BLOCK_TOKENS + 1) * BLOCK_TOKENS
        padding = self.boundary - middle
        self.prompt, self.swapped = self._prompt(padding), self._prompt(padding, seed=3)
        self.follow_up = self._prompt(padding, question="How? Why?")
        self.text = reference_prompt(path, ["No image here."])

    def _prompt(self, padding: int, seed: int = 2, question: str = "How?") -> VisionPrompt:
        images = noise_png(56, 32, seed=1), noise_png(24, 48, seed)
        content: list[str | bytes] = ["See ", images[0], "x" * (1 + padding), images[1]]
        return reference_prompt(self.path, [*content, question])

    def difference(self, prompt: VisionPrompt, output: Answer) -> float:
        """The max difference from transformers, over the likeliest tokens at each position."""
        key = id(prompt), *output.tokens
        if key not in self._known:
            logits = reference_logits(self._model, prompt, output.tokens[:-1])
            self._known[key] = torch.tensor(logits[-len(output.tokens) :]).log_softmax(-1).numpy()
        wanted = self._known[key]
        errors = [np.abs(wanted.max(-1) - output.logprobs)]
        for row, top in zip(wanted, output.top, strict=True):
            errors.append(np.abs([row[token] - logprob for token, logprob in top]))
        return float(np.concatenate(errors).max())


def load(path: Path, kinds: Sequence[str], **spec: Any) -> ScheduledPipeline:
    """Load a stage of each of the `kinds`, the first one as short as it may be. Raises
    `ExecutorError`."""
    descriptions = [Backend(kind).describe(path) for kind in dict.fromkeys(kinds)]
    splits, layers = descriptions[0].splits, descriptions[0].layers
    assert all(each.splits == splits for each in descriptions), "the executors differ in splits"
    if len(splits) < len(kinds) - 1:
        raise ExecutorError(f"it cannot be cut into {len(kinds)} stages")
    cuts = [splits[n * len(splits) // (len(kinds) - 1)] for n in range(len(kinds) - 1)]
    pipeline = ScheduledPipeline.load(path, (0, *cuts, layers), kinds, **spec)
    if not all(info.capabilities.takes_images for info in pipeline.infos):
        raise ExecutorError("a stage takes no images")
    return pipeline


def run(
    reference: ImageReference, pipeline: ScheduledPipeline, *prompts: VisionPrompt, drafts: int = 0
) -> tuple[list[Answer], float]:
    """The outputs of all `prompts` at once, and their max difference."""
    images = [[(span, each.inputs[span.digest]) for span in each.spans] for each in prompts]
    tokens = [each.tokens for each in prompts]
    outputs = pipeline.run(tokens, OUTPUT_TOKENS, drafts=drafts, images=images)
    return outputs, float(np.max([*map(reference.difference, prompts, outputs)]))


def cases(reference: ImageReference, pipeline: ScheduledPipeline) -> Iterator[tuple[str, float]]:
    """Each case's name and difference. Raises `AssertionError` if the case did not come about."""
    prompt, known = reference.prompt, list[int]()
    first_image, second_image = prompt.spans
    pipeline.start(lambda: Proposer(known), prefill_chunk=CHUNK)
    (first,), error = run(reference, pipeline, prompt)
    ends = {row.position + row.num_tokens for step in pipeline.steps for row in step.rows}
    inside = any(span.start < end < span.end for span in prompt.spans for end in ends)
    assert inside != first_image.bidirectional, "chunks must end inside images, if they may"
    yield "chunks", error

    # State is saved only after the question.
    following = prompt if pipeline.state_blocks else reference.follow_up
    (hit,), error = run(reference, pipeline, following)
    assert hit.cached >= second_image.end, "no prefix hit after the image"
    yield "prefix hit", error

    (other,), error = run(reference, pipeline, reference.swapped)
    assert other.cached <= second_image.start, "a prefix hit in another image"
    yield "other pixels", error

    known += prompt.tokens + first.tokens
    pipeline.steps.clear()
    _, error = run(reference, pipeline, prompt, drafts=3)
    assert any(row.num_samples > 1 for step in pipeline.steps for row in step.rows), "no drafts"
    yield "draft tokens", error

    # Chunks that are sized to overlap in several stages would be too small to share a step.
    pipeline.start(max_in_flight=1, stages=1)
    _, error = run(reference, pipeline, reference.text, reference.swapped, prompt)
    assert any(len(step.rows) > 1 for step in pipeline.steps), "no batch"
    yield "batch", error


def without_effects(
    reference: ImageReference, pipeline: ScheduledPipeline
) -> Iterator[tuple[str, float]]:
    """The name of each effect that the model has, and the difference without it."""
    vision, of = read_vision(reference.path), BatchImages.from_rows
    assert vision is not None
    changes: dict[str, tuple[object, Any]] = {
        "embeddings": (True, lambda _: {"embeddings": None}),
        "M-RoPE": (vision.mrope, lambda _: {"rope_positions": None}),
        "bidirectional attention": (vision.bidirectional, lambda _: {"attention_ends": None}),
        "the last DeepStack embeddings": (vision.deepstack_layers, _without_last_deepstack),
    }
    for name, (applies, change) in changes.items():

        def changed(*args: Any, change: Any = change) -> BatchImages | None:
            images = of(*args)
            return images and dataclasses.replace(images, **change(images))

        if applies:
            pipeline.start()
            with mock.patch.object(BatchImages, "from_rows", changed):
                _, error = run(reference, pipeline, reference.prompt)
            yield name, error


def _without_last_deepstack(images: BatchImages) -> dict[str, Any]:
    if images.embeddings is None:
        return {}
    return {"embeddings": np.concatenate([images.embeddings[:-1], 0 * images.embeddings[-1:]])}


def check(name: str, reference: ImageReference, kinds: str) -> bool:
    """Print one line. Returns whether the pipeline is right, and wrong without each effect."""
    print(f"{name}, {kinds}:", end=" ", flush=True)
    try:
        pipeline = load(reference.path, kinds.split(","))
        errors = dict(cases(reference, pipeline))
        mutants = dict(without_effects(reference, pipeline))
    except (ExecutorError, AssertionError) as error:
        print(f"FAILED: {error}")
        return False
    right = all(error < TOLERANCE for error in errors.values())
    right &= all(error > 10 * TOLERANCE for error in mutants.values())
    errors |= {f"without {effect}": error for effect, error in mutants.items()}
    print(*(f"{case} {error:.0e}," for case, error in errors.items()), "ok" if right else "WRONG")
    return right


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/check families --images")
    parser.add_argument(
        "names", nargs="*", metavar="FAMILY", help=f"a directory, or one of {', '.join(FAMILIES)}"
    )
    parser.add_argument("--executors", action="append", help="of the stages, as in torch,mlx,torch")
    given = parser.parse_args()
    if unknown := [
        name for name in given.names if name not in FAMILIES and not Path(name).is_dir()
    ]:
        parser.error(f"no such family: {', '.join(unknown)}")
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    results = []
    for name in given.names or FAMILIES:
        with tempfile.TemporaryDirectory(prefix="pxd-families-") as directory:
            path = make_vision_model(name, Path(directory)) if name in FAMILIES else Path(name)
            reference = ImageReference(path)
            results += [check(name, reference, kinds) for kinds in given.executors or PIPELINES]
    return not all(results)


if __name__ == "__main__":
    sys.exit(main())
