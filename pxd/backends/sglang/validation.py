"""Validates a stage when it has loaded, because pxd's tests cannot run SGLang's GPU kernels.

1. Its first layers must compute what transformers does on the CPU. That covers each kind of layer
   with its quantized weights.
2. They, and the whole stage, must compute the same for prompts in chunks, in a batch and token by
   token, as for each prompt at once. That covers pages and state.
3. So must its smallest CUDA graphs and its largest, or they are not used.

If it takes images, the first prompt has one. The stage must also use an image's embeddings as it
does those of tokens, and rotate queries and keys by M-RoPE positions as transformers does.
"""

import logging
import re
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
import torch

from pxd.backends.sglang import runtime
from pxd.backends.sglang.runner import SglangRunner
from pxd.backends.sglang.runtime import ReferenceOutput, SglangStageSpec
from pxd.backends.torch import skeleton
from pxd.backends.torch.loader import load_runner
from pxd.executors.protocol import ExecutorError, LoadSpec, Progress
from pxd.machine.process import memory
from pxd.model_options import ModelVariant
from pxd.models.describe import ModelFiles
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.wire import ImageSpan
from pxd.worker.batch_images import BatchImages
from pxd.worker.checks.cached_results import check_once, has_passed
from pxd.worker.checks.fast_paths import (
    record_fast_path,
    reset_fast_paths,
    try_fast_path,
)
from pxd.worker.checks.validate import Outputs, Span, Validator, check_tolerance
from pxd.worker.loading.stage_memory import WeightsDoNotFit
from pxd.worker.runner import ForwardBatch, ForwardOutput

log = logging.getLogger(__name__)

CUDA_GRAPHS: Final = "cuda-graphs"
PROMPT_LENGTHS = (BLOCK_TOKENS + 5, 24, 8)
"""The lengths of the test prompts. The first is decoded across the end of a block."""
SECOND_CHUNK_STARTS = (40, 3, 2)
"""Where each prompt's second chunk begins. Two of those chunks are longer than `MAX_DECODED`."""
REFERENCE_CHECK = "comparison with transformers"
REFERENCE_SPAN = Span(prompt=1, start=0, end=PROMPT_LENGTHS[1])
"""The prompt that transformers computes, too."""
TEST_IMAGE = ImageSpan(start=8, num_tokens=48, digest=bytes(32), rows=6, columns=8)
"""The image in the first prompt. It spans both chunks."""


class _Tolerances(NamedTuple):
    """Allowed errors, as a fraction of what the layers add to a hidden state."""

    first_layers: float
    whole_stage: float


TOLERANCES = {
    "float32": _Tolerances(first_layers=0.01, whole_stage=0.01),
    # Rounding to bf16 causes 0.01 and 0.06 in SmolLM2-135M.
    "16 bits": _Tolerances(first_layers=0.1, whole_stage=0.3),
    # Kernels for quantized weights may round their inputs to 8 or 4 bits.
    "quantized": _Tolerances(first_layers=0.3, whole_stage=0.5),
}
_UNUSED_TOLERANCE = 0
"""For a `Validator` that only runs prompts, and compares nothing."""
ROTATION_TOLERANCE = 0.05
"""Rounding to bf16 causes 0.003. One of 32 frequencies on the wrong axis causes about 0.2."""


def compute_reference(spec: LoadSpec, model_files: ModelFiles) -> ReferenceOutput | None:
    """Run a stage's first layers with the PyTorch executor on the CPU.

    This runs enough layers to cover each kind of layer, or just one if the host lacks memory.
    Returns None if even one does not fit. Raises `ExecutorError`.
    """
    ends_to_try = [_find_end_covering_all_layer_kinds(spec, model_files)]
    if ends_to_try[0] > spec.start + 1:
        ends_to_try.append(spec.start + 1)
    for end in ends_to_try:
        reference_spec = LoadSpec(
            path=spec.path, start=spec.start, end=end, variant=ModelVariant(vision=False)
        )
        try:
            return ReferenceOutput(end, _run_on_cpu(reference_spec))
        except WeightsDoNotFit as error:
            log.warning("layers [%d, %d) are not compared: %s", spec.start, end, error)
        finally:
            reset_fast_paths()  # They are PyTorch's, not this stage's.
            memory.release()
    return None


def _find_end_covering_all_layer_kinds(spec: LoadSpec, model_files: ModelFiles) -> int:
    """Return the smallest `end` for which [spec.start, end) has each kind of layer in the stage."""
    # A layer's kind is the set of its tensor names, without layer and expert numbers.
    kinds: list[set[str]] = [set() for _ in range(model_files.layers)]
    for name in model_files.shards:
        if (layer := model_files.layer_of(name)) is not None:
            kinds[layer].add(re.sub(r"\d+", "", name))
    first_occurrences = [kinds.index(kind, spec.start) for kind in kinds[spec.start : spec.end]]
    return max(first_occurrences) + 1


def _run_on_cpu(spec: LoadSpec) -> bytes:
    """Return the PyTorch executor's output for `REFERENCE_SPAN`, as float32 bytes."""
    runner = load_runner(spec, lambda _: None, torch.device("cpu"))
    outputs = Validator(runner, _UNUSED_TOLERANCE, PROMPT_LENGTHS).run([[REFERENCE_SPAN]])
    return outputs[REFERENCE_SPAN.prompt].tobytes()


def validate_stage(runner: SglangRunner, spec: SglangStageSpec, progress: Progress) -> None:
    """Run all checks, and leave the CUDA graphs on if they pass. Raises `Mismatch`."""
    tolerances = _get_tolerances(runner, spec)
    if spec.vision is not None and spec.vision.mrope and spec.sizes.token_bytes:
        _check_mrope(runner, spec)
    if spec.reference is None and not has_passed(REFERENCE_CHECK):
        # The comparison was due but is skipped. Say so in the stage's report.
        record_fast_path(REFERENCE_CHECK, "the host has too little free memory")
    reference = spec.reference
    if reference is not None:
        with runner.stop_before_layer(reference.end) if reference.end < spec.end else nullcontext():
            baseline = _Baseline(runner, spec, tolerances.first_layers)
            # SGLang compiles kernels at their first use, and the daemon waits only so long.
            progress(0.8)
            check_once(REFERENCE_CHECK, partial(baseline.compare_with_transformers, reference))
            baseline.compare_with_chunked_run()
    # Check all layers, unless the reference has covered them. Either way, `baseline` then has the
    # outputs of the whole stage.
    if reference is None or reference.end < spec.end:
        baseline = _Baseline(runner, spec, tolerances.whole_stage)
        baseline.compare_with_chunked_run()
    if spec.vision is not None and runner.config.first:
        baseline.compare_image_with_tokens()
    progress(0.9)
    _try_cuda_graphs(runner, spec, baseline)


def _try_cuda_graphs(runner: SglangRunner, spec: SglangStageSpec, baseline: "_Baseline") -> None:
    """Turn CUDA graphs on if they match `baseline`."""
    check_graphs = partial(_check_graphs, runner, spec, baseline)
    if runtime.supports_cuda_graphs(runner.sglang) and not try_fast_path(CUDA_GRAPHS, check_graphs):
        runner.drop_graphs()
        # A capture that fails may leave CUDA unusable.
        baseline.compare_with_chunked_run()


def _get_tolerances(runner: SglangRunner, spec: SglangStageSpec) -> _Tolerances:
    precision = "float32" if spec.dtype == "float32" else "16 bits"
    return TOLERANCES["quantized" if runner.sglang.model_config.quantization else precision]


def _check_graphs(runner: SglangRunner, spec: SglangStageSpec, baseline: "_Baseline") -> None:
    """Capture the CUDA graphs, which turns them on, and check their results and memory."""
    runner.capture_graphs()
    baseline.compare_with_chunked_run()
    with runner.padding_to_largest_graph():  # Large batches have other kernels.
        baseline.compare_with_chunked_run()
    if runner.min_free_memory() < spec.min_working_bytes:
        raise ExecutorError("CUDA graphs leave too little memory for steps")


def _check_mrope(runner: SglangRunner, spec: SglangStageSpec) -> None:
    """Check the queries and keys of the first layer with attention, whose inputs do not depend on
    positions. In a stage's output, a wrong rotation could hide among rounding errors."""
    from transformers.models.qwen3_5 import modeling_qwen3_5 as qwen

    text_config = skeleton.read_config(Path(spec.source)).get_text_config()
    length = PROMPT_LENGTHS[0]
    # A random time, row and column for each token.
    positions = np.random.default_rng(0).integers(0, min(spec.context, 4096), (3, length))
    captured: list[torch.Tensor] = []
    layer = runner.sglang.model.model.layers[
        text_config.layer_types.index("full_attention", spec.start)
    ]

    def capture_queries_and_keys(_attention: object, args: tuple[torch.Tensor, ...]) -> None:
        """Record the queries and keys, which are attention's first two arguments."""
        heads = torch.cat(
            [tensor.reshape(length, -1, text_config.head_dim) for tensor in args[:2]], dim=1
        )
        captured.append(heads.float().cpu())

    def forward(rope: np.ndarray, batch: ForwardBatch) -> ForwardOutput:
        images = BatchImages(rope, attention_ends=None, embeddings=None, indices=np.arange(0))
        return runner.forward(replace(batch, images=images))

    with layer.attn.register_forward_pre_hook(capture_queries_and_keys):
        # Position 0 rotates nothing, so the first run gives the values before rotation.
        for rope in (0 * positions, positions):
            Validator(runner, _UNUSED_TOLERANCE, PROMPT_LENGTHS).run(
                [[Span(0, 0, length)]], partial(forward, rope)
            )
    unrotated, actual = captured
    rotary = qwen.Qwen3_5TextRotaryEmbedding(text_config)
    # YaRN's scale is in `unrotated` already.
    cos, sin = (
        table[0] / rotary.attention_scaling
        for table in rotary(unrotated, torch.from_numpy(positions)[:, None])
    )
    expected, _ = qwen.apply_rotary_pos_emb(unrotated, unrotated, cos, sin)
    rotated = expected[..., : cos.shape[-1]]
    error = float(((actual - expected).norm(dim=(1, 2)) / rotated.norm(dim=(1, 2))).median())
    check_tolerance(
        "the positions of images (M-RoPE) differ from transformers'", error, ROTATION_TOLERANCE
    )


class _Baseline:
    """The outputs of the active layers for each test prompt in a single chunk.

    The methods compare them with other ways to compute the same, and raise `Mismatch`.
    """

    def __init__(self, runner: SglangRunner, spec: SglangStageSpec, tolerance: float) -> None:
        self._runner = runner
        self._validator = Validator(runner, tolerance, PROMPT_LENGTHS)
        has_grid = spec.vision is not None and spec.vision.mrope
        self._image = (
            TEST_IMAGE
            if has_grid
            else ImageSpan(TEST_IMAGE.start, TEST_IMAGE.num_tokens, TEST_IMAGE.digest)
        )
        self._outputs = self._validator.run_whole_prompts(self._forward)

    def compare_with_chunked_run(self) -> None:
        self._validator.check_steps(self._outputs, SECOND_CHUNK_STARTS, self._forward)

    def compare_with_transformers(self, reference: ReferenceOutput) -> None:
        expected = np.frombuffer(reference.values, np.float32).reshape(REFERENCE_SPAN.end, -1)
        message = f"its layers before {reference.end} differ from those of transformers"
        self._compare(message, self._outputs, {REFERENCE_SPAN.prompt: expected}, REFERENCE_SPAN)

    def compare_image_with_tokens(self) -> None:
        """Check on a first stage that token embeddings give the same output when passed as an
        image."""
        image_tokens = slice(TEST_IMAGE.start, TEST_IMAGE.end)
        tokens = self._validator.prompts[0].copy()
        embed = self._runner.sglang.model.model.embed_tokens
        device = self._runner.sglang.device
        with torch.no_grad():
            embeddings = embed(torch.tensor(tokens[image_tokens]).to(device, torch.int64))
        encoded = {TEST_IMAGE.digest: embeddings.float().cpu().numpy()[None]}
        tokens[image_tokens] = 0  # Now only the image's embeddings can give the right output.

        def forward(batch: ForwardBatch) -> ForwardOutput:
            images = BatchImages.from_rows(batch.rows, [[self._image]], encoded)
            return self._runner.forward(replace(batch, body=tokens.tobytes(), images=images))

        outputs = self._validator.run([[Span(0, 0, len(tokens))]], forward)
        message = "the embeddings of an image differ from those of tokens"
        self._compare(message, outputs, self._outputs, Span(0, TEST_IMAGE.start, TEST_IMAGE.end))

    def _compare(self, message: str, actual: Outputs, expected: Outputs, span: Span) -> None:
        check_tolerance(
            message, self._validator.max_error(actual, expected, [span]), self._validator.tolerance
        )

    def _forward(self, batch: ForwardBatch) -> ForwardOutput:
        """Run a batch with the test image's positions in the first prompt, which is request 0."""
        spans = [[self._image] if row.request_id == 0 else [] for row in batch.rows]
        return self._runner.forward(replace(batch, images=BatchImages.from_rows(batch.rows, spans)))
