"""Tries a stage when it has loaded, because pxd's tests cannot run SGLang's GPU kernels.

1. Its first layers must compute what transformers does on the CPU. That covers each kind of layer
   with its quantised weights.
2. They, and the whole stage, must compute the same for prompts in chunks, in a batch and token by
   token, as for each prompt at once. That covers pages and state.
3. So must its CUDA graphs, or they are not used.

If it takes images, the first prompt has one. The stage must also use an image's embeddings as it
does those of tokens, and rotate queries and keys by M-RoPE positions as transformers does.

A rank of a group passes the second trial alone, and the others whenever its group is linked.
"""

import logging
import re
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.executors.batch_images import BatchImages
from pxd.executors.fast_paths import record_fast_path, take_fast_paths, try_fast_path
from pxd.executors.group.collective import Collective
from pxd.executors.protocol import ExecutorError, LoadSpec, ModelRefused, Progress
from pxd.executors.runner import ForwardBatch, ModelRunner
from pxd.executors.sglang import runtime
from pxd.executors.sglang.runner import SglangRunner
from pxd.executors.sglang.runtime import Reference, SglangStageSpec
from pxd.executors.stage_memory import WeightsDoNotFit
from pxd.executors.torch import skeleton
from pxd.executors.torch.device import free_memory
from pxd.executors.torch.loader import load_runner
from pxd.executors.torch.nccl import NcclCollective
from pxd.executors.torch.tensors import to_wire
from pxd.models.describe import Checkpoint
from pxd.process import memory
from pxd.wire import (
    ImageSpan,
    ModelVariant,
    NewBlocks,
    NewRequest,
    Row,
    SamplingParams,
    Step,
    Tensor,
)

log = logging.getLogger("pxd.executors")

GRAPHS = "CUDA graphs"
LENGTHS = (BLOCK_TOKENS + 5, 24, 8)
"""Of the prompts. The first is decoded across the end of a block."""
CUTS = (40, 3, 2)
"""Where their second chunks begin. Two of these are longer than any run of draft tokens."""
BLOCK_TABLES = ((3, 0), (2,), (1,))
COMPARED = 1
"""The prompt that transformers computes, too."""
DECODED = 3
"""So many tokens are decoded in each way."""
IMAGE = ImageSpan(start=8, count=48, digest=bytes(32), rows=6, columns=8)
"""In the first prompt, across its cut."""

TOLERANCES = {"float32": (0.01, 0.01), "16 bits": (0.1, 0.3), "quantized": (0.3, 0.5)}
"""Allowed errors of the first layers and of all, as a share of what they add to a hidden state.
Rounding to bf16 causes 0.01 and 0.06 in SmolLM2-135M. Kernels for quantised weights may round their
inputs to 8 or 4 bits."""
ROTATION_TOLERANCE = 0.05
"""Rounding to bf16 causes 0.003. One of 32 frequencies on the wrong axis causes about 0.2."""

Span = tuple[int, int, int]
"""A prompt, and the positions [start, end) of it that a step runs."""


def compute_reference(spec: LoadSpec, checkpoint: Checkpoint) -> Reference | None:
    """Run a stage's first layers with the PyTorch executor on the CPU: up to one of each kind, or
    only one if the host lacks memory; None if that is too much, too. Raises `ExecutorError`."""
    # Layers of one kind have the same tensors.
    kinds: list[set[str]] = [set() for _ in range(checkpoint.layers)]
    for name in checkpoint.shards:
        if (layer := checkpoint.layer_of(name)) is not None:
            kinds[layer].add(re.sub(r"\d+", "", name))
    all_kinds = 1 + max(kinds.index(kind, spec.start) for kind in kinds[spec.start : spec.end])
    for end in dict.fromkeys((all_kinds, spec.start + 1)):
        own = LoadSpec(
            path=spec.path, start=spec.start, end=end, variant=ModelVariant(vision=False)
        )
        try:
            return Reference(end, _run_on_cpu(own))
        except WeightsDoNotFit as error:
            log.warning("layers [%d, %d) are not compared: %s", spec.start, end, error)
        finally:
            take_fast_paths()  # PyTorch's, which this stage does not use
            memory.release()
    return None


def _run_on_cpu(spec: LoadSpec) -> bytes:
    runner = load_runner(spec, lambda _: None, torch.device("cpu"))
    prompts = _prompts(runner, runner.stage.dtype)
    batch = _batch(prompts, [(COMPARED, 0, LENGTHS[COMPARED])])
    runner.kv_cache.open(
        Step(
            pipeline="trial",
            session=0,
            step=0,
            rows=batch.rows,
            tensor=batch.inputs,
            new_requests=(NewRequest(COMPARED, SamplingParams()),),
            new_blocks=(NewBlocks(COMPARED, BLOCK_TABLES[COMPARED]),),
        )
    )
    values: torch.Tensor = runner.forward(batch).values
    return values.float().numpy().tobytes()


def try_stage(runner: SglangRunner, spec: SglangStageSpec, progress: Progress) -> None:
    """Run the trials, and leave the CUDA graphs on if they pass. Raises `ModelRefused`."""
    of_first, of_all = _tolerances(runner, spec)
    if spec.vision is not None and spec.vision.mrope:
        _try_rotation(runner, spec)
    if spec.reference is None and not (spec.shard and spec.shard.rank):
        record_fast_path("comparison with transformers", "the host has too little free memory")
    if (reference := None if spec.shard else spec.reference) is not None:
        with runner.ending_at(reference.end) if reference.end < spec.end else nullcontext():
            trial = _Trial(runner, spec, of_first)
            # SGLang compiles kernels at their first use, and the daemon waits only so long.
            progress(0.8)
            trial.compare_with_transformers(reference)
            trial.compare_with_whole_prompts()
    if reference is None or reference.end < spec.end:
        trial = _Trial(runner, spec, of_all)
        trial.compare_with_whole_prompts()
    if spec.vision is not None and runner.config.first:
        trial.compare_image_with_tokens()
    progress(0.9)
    with_graphs = partial(_try_graphs, runner, spec, trial)
    has_graphs = runtime.has_graphs(runner.sglang) and not spec.shard
    if has_graphs and not try_fast_path(GRAPHS, with_graphs):
        runtime.drop_graphs(runner.sglang)
        # A capture that fails may leave CUDA unusable.
        trial.compare_with_whole_prompts()
    runner.kv_cache.clear()


def try_group(runner: SglangRunner, spec: SglangStageSpec, collective: Collective) -> Any:
    """Run the trials that need all ranks, which are in the same call. Returns the runner of CUDA
    graphs, if they can have the collective in them. Raises `ExecutorError` also if only the graphs
    fail, as the ranks are then out of step."""
    of_first, of_all = _tolerances(runner, spec)
    # Only rank 0 has a reference.
    own_end = spec.reference.end if spec.reference else 0
    if end := int(collective.all_reduce(np.array([own_end], np.float32))[0]):
        with runner.ending_at(end) if end < spec.end else nullcontext():
            trial = _Trial(runner, spec, of_first)
            if spec.reference:
                trial.compare_with_transformers(spec.reference)
    if isinstance(collective, NcclCollective) and runtime.has_graphs(runner.sglang):
        _try_graphs(runner, spec, _Trial(runner, spec, of_all))
    runner.kv_cache.clear()
    return runner.sglang.decode_cuda_graph_runner


def _tolerances(runner: SglangRunner, spec: SglangStageSpec) -> tuple[float, float]:
    precision = "float32" if spec.dtype == "float32" else "16 bits"
    return TOLERANCES["quantized" if runner.sglang.model_config.quantization else precision]


def _try_graphs(runner: SglangRunner, spec: SglangStageSpec, trial: "_Trial") -> None:
    runtime.capture_graphs(runner.sglang)
    trial.compare_with_whole_prompts()
    if free_memory(torch.device(runner.sglang.device)) < spec.min_working_bytes:
        raise ExecutorError(f"{GRAPHS} leave too little memory for steps")


def _try_rotation(runner: SglangRunner, spec: SglangStageSpec) -> None:
    """Check the queries and keys of the first layer with attention, whose inputs do not depend on
    positions. In a stage's output, a wrong rotation could hide among rounding errors."""
    from transformers.models.qwen3_5 import modeling_qwen3_5 as qwen

    text, length = skeleton.read_config(Path(spec.source)).get_text_config(), LENGTHS[0]
    batch = _batch(_prompts(runner, getattr(torch, spec.dtype)), [(0, 0, length)])
    positions = np.random.default_rng(0).integers(0, min(spec.context, 4096), (3, length))
    seen: list[torch.Tensor] = []
    layer = runner.sglang.model.model.layers[text.layer_types.index("full_attention", spec.start)]

    def keep(_attention: object, args: tuple[torch.Tensor, ...]) -> None:
        heads = torch.cat([each.reshape(length, -1, text.head_dim) for each in args[:2]], dim=1)
        seen.append(heads.float().cpu())

    with layer.attn.register_forward_pre_hook(keep):
        for rope in (0 * positions, positions):
            runner.kv_cache.clear()
            runner.forward(replace(batch, images=BatchImages(rope, None, None, np.arange(0))))
    (plain, found), rotary = seen, qwen.Qwen3_5TextRotaryEmbedding(text)
    # YaRN's scale is in `plain` already.
    cos, sin = (
        each[0] / rotary.attention_scaling
        for each in rotary(plain, torch.from_numpy(positions)[:, None])
    )
    expected, _ = qwen.apply_rotary_pos_emb(plain, plain, cos, sin)
    rotated = expected[..., : cos.shape[-1]]
    error = float(((found - expected).norm(dim=(1, 2)) / rotated.norm(dim=(1, 2))).median())
    log.debug("its M-RoPE differs by %.3g", error)
    if not error <= ROTATION_TOLERANCE:
        raise ModelRefused(
            f"on SGLang, the positions of images (M-RoPE) differ from transformers' by {error:.0%}"
        )


def _prompts(runner: ModelRunner, dtype: torch.dtype) -> list[torch.Tensor]:
    """Random int32 token ids ``(length,)``, or hidden states ``(length, hidden)``."""
    source = np.random.default_rng(0)
    if runner.config.first:
        # The end of a vocabulary has tokens that were never trained.
        limit = runner.config.vocab_size // 2
        return [torch.from_numpy(source.integers(0, limit, n, np.int32)) for n in LENGTHS]
    values = (source.standard_normal((n, runner.input_width("f32")), np.float32) for n in LENGTHS)
    return [torch.from_numpy(each).to(dtype) for each in values]


def _batch(prompts: Sequence[torch.Tensor], spans: Sequence[Span]) -> ForwardBatch:
    """A batch that samples every token of these parts of `_prompts`."""
    rows = [Row(prompt, start, end - start, end - start) for prompt, start, end in spans]
    inputs = torch.cat([prompts[prompt][start:end] for prompt, start, end in spans])
    if inputs.is_floating_point():
        tensor, body = to_wire(inputs)
    else:
        tensor, body = Tensor("i32", (len(inputs),)), inputs.view(torch.uint8).numpy().data
    return ForwardBatch.build(rows, [BLOCK_TABLES[row.request] for row in rows], tensor, body)


class _Trial:
    """Runs the prompts on a stage that has no requests yet."""

    def __init__(self, runner: SglangRunner, spec: SglangStageSpec, tolerance: float) -> None:
        self._runner, self._prompts = runner, _prompts(runner, getattr(torch, spec.dtype))
        self._tolerance = tolerance
        has_grid = spec.vision is not None and spec.vision.mrope
        self._image = IMAGE if has_grid else ImageSpan(IMAGE.start, IMAGE.count, IMAGE.digest)
        self._whole = [self._alone(prompt) for prompt in range(len(LENGTHS))]

    def compare_with_transformers(self, reference: Reference) -> None:
        found = self._whole[COMPARED]
        expected = torch.frombuffer(bytearray(reference.values), dtype=torch.float32)
        what = f"its layers before {reference.end} differ from those of transformers"
        self._compare(what, (COMPARED, 0, len(found)), found, expected.view(found.shape))

    def compare_image_with_tokens(self) -> None:
        """On a first stage, put other tokens into the image, and pass the embeddings of its own."""
        own, tokens = slice(IMAGE.start, IMAGE.end), self._prompts[0].clone()
        embed, device = self._runner.sglang.model.model.embed_tokens, self._runner.sglang.device
        with torch.no_grad():
            embeddings = embed(tokens[own].to(device, torch.int64)).float().cpu().numpy()
        tokens[own] = 0
        batch = _batch([tokens], [(0, 0, len(tokens))])
        images = BatchImages.of(batch.rows, [[self._image]], {IMAGE.digest: embeddings[None]})
        self._runner.kv_cache.clear()
        found = self._runner.forward(replace(batch, images=images)).values.float().cpu()
        what = "the embeddings of an image differ from those of tokens"
        self._compare(what, (0, own.start, own.stop), found[own], self._whole[0][own])

    def compare_with_whole_prompts(self) -> None:
        self._runner.kv_cache.clear()
        # All but the first end with the tokens that are decoded in a batch.
        ends = [LENGTHS[0] - 2 * DECODED, *(length - DECODED for length in LENGTHS[1:])]
        first = [(n, 0, cut) for n, cut in enumerate(CUTS)]
        self._check("a batch of prompts", [first])
        self._check("a prompt in chunks", [[(n, cut, ends[n]) for n, _, cut in first]])
        steps = [[(n, end + i, end + i + 1) for n, end in enumerate(ends)] for i in range(DECODED)]
        self._check("decoding in a batch", [step[::-1] for step in steps])
        alone = range(ends[0] + DECODED, LENGTHS[0])
        self._check("decoding", [[(0, position, position + 1)] for position in alone])

    def _check(self, what: str, steps: Sequence[Sequence[Span]]) -> None:
        """Run steps that each continue the same prompts, in the same order."""
        outputs = [self._step(spans) for spans in steps]
        for index, ((prompt, start, _), (_, _, end)) in enumerate(
            zip(steps[0], steps[-1], strict=True)
        ):
            found = torch.cat([output[index] for output in outputs])
            expected = self._whole[prompt][start:end]
            self._compare(
                f"{what} differs from a whole prompt", (prompt, start, end), found, expected
            )

    def _compare(self, what: str, span: Span, found: torch.Tensor, expected: torch.Tensor) -> None:
        """Compare float32 ``(tokens, n)`` by their median token, because rounding alone can send
        single tokens to other experts."""
        prompt, start, end = span
        if self._runner.config.last:
            signal = expected - expected.mean(dim=1, keepdim=True)
        elif self._runner.config.first:
            signal = expected
        else:
            signal = expected - self._prompts[prompt][start:end]
        errors = (found - expected).norm(dim=1) / signal.norm(dim=1)
        error = float(errors.median())
        log.debug("%s by %.3g", what, error)
        if not errors.isfinite().all():
            raise ModelRefused("on SGLang, a trial gives values that are not finite")
        if error > self._tolerance:
            raise ModelRefused(f"on SGLang, {what} by {error:.0%}")

    def _alone(self, prompt: int) -> torch.Tensor:
        self._runner.kv_cache.clear()
        return self._step([(prompt, 0, LENGTHS[prompt])])[0]

    def _step(self, spans: Sequence[Span]) -> Sequence[torch.Tensor]:
        """The output for each span, float32 ``(tokens, hidden or vocab)`` on the host."""
        batch = _batch(self._prompts, spans)
        images = BatchImages.of(batch.rows, [[self._image] * (n == 0) for n, _, _ in spans])
        output: torch.Tensor = self._runner.forward(replace(batch, images=images)).values
        return output.float().cpu().split([end - start for _, start, end in spans])
