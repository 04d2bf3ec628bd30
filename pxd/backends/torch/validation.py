"""Compares pxd's paged attention and recurrent state with the model's own code.

Some models change attention outside the function that they call, and some mixers read their state
only for a single token. Either would silently give wrong values here.

One short prompt runs twice: at once with the model's eager attention, which is the reference, and
in two chunks through pxd's cache. If the outputs differ too much, the layers are compared one by
one. A layer's error is then weighed against its own sensitivity to rounding, which is measured by
perturbing its inputs by their last bit.
"""

import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from typing import Any

import numpy as np
import torch

from pxd.backends.torch.attention import ATTN_IMPLEMENTATION
from pxd.backends.torch.kv_cache import StatefulTorchKVCache
from pxd.backends.torch.runner import TorchRunner
from pxd.backends.torch.stage import TorchStage
from pxd.backends.torch.tensors import from_wire
from pxd.executors.protocol import DEFAULT_SCRATCH_BYTES
from pxd.worker.checks.cached_results import check_once, has_passed
from pxd.worker.checks.validate import (
    NUM_BLOCKS,
    TOLERANCE,
    TOLERANCE_FLOAT32,
    Span,
    Validator,
    check_tolerance,
    median_relative_error,
)
from pxd.worker.runner import ForwardBatch, ForwardOutput

log = logging.getLogger(__name__)

CHECK_NAME = "comparison with the model's own code"
CHUNKS = (Span(prompt=0, start=0, end=9), Span(prompt=0, start=9, end=12))
"""The prefill chunks. The second is short, as lost state shows most in a chunk's first tokens."""

LayerOutputs = dict[int, torch.Tensor]
"""Each layer's output ``(tokens, hidden)`` on the host."""


def validate(stage: TorchStage) -> None:
    """Compare a chunked prefill with the model's own code. Raises `Mismatch`."""
    if has_passed(CHECK_NAME):  # in an earlier load of this stage
        return
    reference = _EagerReference(stage)
    if reference.is_finite:  # Else steps will report the error.
        check_once(CHECK_NAME, reference.compare)


class _EagerReference:
    """What a stage computes for a whole prompt with eager attention and without a cache."""

    def __init__(self, stage: TorchStage) -> None:
        self._stage = stage
        stage.model.set_attn_implementation("eager")
        try:
            with _record_layer_outputs(stage) as self._expected_layer_outputs:
                whole = Span(prompt=0, start=0, end=CHUNKS[-1].end)
                self._expected_outputs = self._make_validator().run(
                    [[whole]], self._forward_uncached
                )
        finally:
            stage.model.set_attn_implementation(ATTN_IMPLEMENTATION)
        # Outputs are keyed by prompt, and only prompt 0 runs.
        self.is_finite = bool(np.isfinite(self._expected_outputs[0]).all())

    def _make_validator(self) -> Validator:
        """Make a validator with a fresh KV cache, which is never quantized."""
        stage = self._stage
        kv_cache = StatefulTorchKVCache(
            stage.kv_shapes,
            NUM_BLOCKS,
            stage.dtype,
            stage.device,
            stage.state_layout,
            max_requests=1,
        )
        tolerance = TOLERANCE_FLOAT32 if stage.dtype == torch.float32 else TOLERANCE
        return Validator(TorchRunner(stage, kv_cache, DEFAULT_SCRATCH_BYTES), tolerance)

    def _forward_uncached(self, batch: ForwardBatch) -> ForwardOutput:
        device = self._stage.device
        inputs = from_wire(batch.inputs, batch.body, device)
        positions = torch.arange(len(inputs), device=device)
        return ForwardOutput(
            self._stage.forward(inputs, positions, backend=None, logits_indices=positions)
        )

    def compare(self) -> None:
        """Prefill the prompt in `CHUNKS`, and compare with the reference. Raises `Mismatch`."""
        validator = self._make_validator()
        steps = [[chunk] for chunk in CHUNKS]
        error = validator.max_error(validator.run(steps), self._expected_outputs, CHUNKS)
        if error <= validator.tolerance:
            return
        max_layer_error = self._compare_layer_by_layer(validator, steps)
        log.info("the stage differs by %.3g, but no layer by over %.3g", error, max_layer_error)

    def _compare_layer_by_layer(self, validator: Validator, steps: list[list[Span]]) -> float:
        """Check each layer on the input that it had in the reference. Return the largest error.

        This keeps rounding errors from adding up: trained layers can amplify them tenfold.
        """
        stage = self._stage
        with _record_layer_outputs(stage, self._expected_layer_outputs) as layer_outputs:
            outputs = validator.run(steps)

        @cache
        def run_perturbed() -> LayerOutputs:
            with (
                _record_layer_outputs(stage, self._expected_layer_outputs) as perturbed,
                _perturb_layer_inputs(stage),
            ):
                validator.run(steps)
            return perturbed

        def measure_rounding_error(index: int) -> float:
            """Return how much rounding alone changes the output of a layer."""
            # Gemma 4's attention scores reach 50, which bfloat16 holds in steps of a quarter.
            return _max_chunk_distance(run_perturbed()[index], layer_outputs[index])

        message = f"on PyTorch, {{}} of {stage.model.config.model_type} differs from its own code"
        errors = {
            index: _max_chunk_distance(layer_outputs[index], self._expected_layer_outputs[index])
            for index in layer_outputs
        }
        for index, layer_error in errors.items():
            part = message.format(f"layer {index}")
            check_tolerance(
                part, layer_error, validator.tolerance, partial(measure_rounding_error, index)
            )
        # Relative to the output's magnitude: logits with a large mean are rounded coarsely.
        output_error = _max_chunk_distance(
            torch.from_numpy(outputs[0]), torch.from_numpy(self._expected_outputs[0])
        )
        check_tolerance(message.format("the output"), output_error, validator.tolerance)
        return max(errors.values())


def _max_chunk_distance(actual: torch.Tensor, expected: torch.Tensor) -> float:
    """Return the largest `median_relative_error` between two float ``(tokens, hidden)`` in any
    chunk."""
    actual_rows = actual.flatten(1).float().numpy()
    expected_rows = expected.flatten(1).float().numpy()
    return float(
        np.max(
            [
                median_relative_error(actual_rows[start:end], expected_rows[start:end])
                for _, start, end in CHUNKS
            ]
        )
    )


@contextmanager
def _record_layer_outputs(
    stage: TorchStage, replacements: LayerOutputs | None = None
) -> Iterator[LayerOutputs]:
    """Record the outputs of the stage's layers. If given, `replacements` are passed on instead."""
    outputs: LayerOutputs = {}

    def hook(index: int, _layer: Any, _args: Any, output: Any) -> Any:
        is_tensor = isinstance(output, torch.Tensor)
        hidden = output if is_tensor else output[0]
        # Append this chunk's tokens to those of earlier chunks, starting from no tokens.
        before = outputs.get(index, hidden[0, :0].cpu())
        outputs[index] = torch.cat([before, hidden[0].cpu()])
        if replacements is not None:
            positions = slice(len(before), len(outputs[index]))
            hidden = replacements[index][None, positions].to(stage.device, copy=True)
        return hidden if is_tensor else (hidden, *output[1:])

    with ExitStack() as hooks:
        for index, layer in stage.loaded_layers.items():
            hooks.enter_context(layer.register_forward_hook(partial(hook, index)))
        yield outputs


@contextmanager
def _perturb_layer_inputs(stage: TorchStage) -> Iterator[None]:
    """Move each input of the stage's layers up or down by about its last bit."""
    generator = torch.Generator().manual_seed(0)

    def hook(_layer: Any, args: Any) -> Any:
        if not args:
            return None
        # A random +1 or -1 for each element of the hidden state, which is the first argument.
        signs = 2 * torch.randint(0, 2, args[0].shape, generator=generator).to(args[0]) - 1
        return args[0] * (1 + signs * torch.finfo(stage.dtype).eps), *args[1:]

    with ExitStack() as hooks:
        for layer in stage.loaded_layers.values():
            hooks.enter_context(layer.register_forward_pre_hook(hook))
        yield
