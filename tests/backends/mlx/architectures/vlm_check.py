"""The further checks of a family that pxd runs with mlx-vlm's code.

pxd wraps such a model and replaces its caches, so its own unsplit stage is no independent
reference. The reference here is mlx-vlm alone, with the whole text in one pass.
"""

import io
import random
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import mlx.core as mx
from mlx.utils import tree_flatten

from pxd.backends.mlx.loader import load_stage
from pxd.backends.mlx.split.skeleton import make_skeleton
from pxd.backends.mlx.split.split import plan_split
from pxd.backends.mlx.stage import Caches, MlxStage
from pxd.models.describe import describe_files
from tests.support.tiny_vlm_models import compute_reference_logits

TEXT = random.Random(0).choices(range(2, 250), k=82)
CHUNK_ENDS = (5, 6, 70, 71, 72, 81, 82)
BATCH_LENGTHS = (70, 37, 5)
"""Two exceed every window and indexer's budget, and the padding is no multiple of a block."""
NUM_DECODED = 5
TOLERANCE = 2e-3


class Chain:
    """The stages between the given bounds, and the logits that they must compute for `TEXT`."""

    def __init__(self, path: Path, bounds: Sequence[int], reference: Any) -> None:
        self._bounds = bounds
        self._wanted = compute_reference_logits(reference, TEXT)
        assert mx.isfinite(mx.logsumexp(self._wanted, axis=-1)).all().item(), "mlx-vlm gives NaN"
        files = describe_files(path)
        self.stages: list[MlxStage] = [
            load_stage(path, files, start, end, lambda _: None).stage
            for start, end in pairwise(bounds)
        ]

    def check_chunks(self) -> None:
        caches = [stage.make_caches() for stage in self.stages]
        for start, end in pairwise((0, *CHUNK_ENDS)):
            logits = self._forward([TEXT[start:end]], caches)
            self._compare(logits[0], self._wanted[start:end], f"from position {start}")

    def check_batch(self) -> None:
        """Prefixes of the text decode together. Equal tokens alone would hide small errors."""
        requests = [[stage.make_caches() for stage in self.stages] for _ in BATCH_LENGTHS]
        for length, caches in zip(BATCH_LENGTHS, requests, strict=True):
            self._forward([TEXT[:length]], caches)
        batch = [
            [layer[0].merge(list(layer)) for layer in zip(*stage_caches, strict=True)]
            for stage_caches in zip(*requests, strict=True)
        ]
        for step in range(NUM_DECODED):
            positions = [length + step for length in BATCH_LENGTHS]
            logits = self._forward([[TEXT[position]] for position in positions], batch)
            self._compare(logits[:, 0], self._wanted[mx.array(positions)], "in a batch")

    def _forward(self, tokens: list[list[int]], caches: list[Caches]) -> mx.array:
        values = mx.array(tokens)
        for stage, stage_caches in zip(self.stages, caches, strict=True):
            values = stage.forward(values, stage_caches)
        return values

    def _compare(self, logits: mx.array, wanted: mx.array, where: str) -> None:
        # Some models bar tokens with minus infinity.
        error = mx.where(logits == wanted, 0, mx.abs(logits - wanted)).max().item()
        assert error < TOLERANCE, f"stages {self._bounds}, {where}: logits differ by {error:.1e}"


def check_dry_run_makes_no_weights(path: Path, num_layers: int) -> None:
    """Code that evaluates its hidden states would fill the memory with a real model's weights."""

    def is_lazy(array: mx.array) -> bool:
        graph = io.StringIO()
        mx.export_to_dot(graph, array)
        return "->" in graph.getvalue()

    skeleton = make_skeleton(path)
    parameters = dict(tree_flatten(skeleton.parameters()))
    # The filters of short convolutions have three axes, and are small.
    lazy = {name: array for name, array in parameters.items() if array.ndim == 2 and is_lazy(array)}
    plan_split(skeleton, num_layers)
    evaluated = [name for name, array in lazy.items() if not is_lazy(array)]
    assert not evaluated, f"the dry run has evaluated {evaluated}"
