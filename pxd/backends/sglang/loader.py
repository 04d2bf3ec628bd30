"""Loads a stage of a model directory into SGLang.

SGLang is slow to import and can load only once in a process, so all cheap checks come first. SGLang
then loads from a temporary directory that links to just the stage's files. Last, its output is
compared with a reference that transformers has computed on the CPU.
"""

import tempfile
from pathlib import Path

import torch

from pxd.backends.sglang import runtime
from pxd.backends.sglang.architectures import ARCHITECTURES, read_config
from pxd.backends.sglang.describe import describe_supported_model
from pxd.backends.sglang.graph_sizes import choose_graph_sizes, estimate_attention_bytes
from pxd.backends.sglang.images import add_mrope_settings, get_supported_vision
from pxd.backends.sglang.rank_runner import RankRunner
from pxd.backends.sglang.ranks import Ranks
from pxd.backends.sglang.runner import SglangRunner
from pxd.backends.sglang.stage_directory import populate_stage_directory
from pxd.backends.sglang.validation import REFERENCE_CHECK, compute_reference, validate_stage
from pxd.backends.sglang.weights import check_headers
from pxd.backends.torch import skeleton
from pxd.backends.torch.device import free_memory, is_integrated
from pxd.backends.torch.vision_encoder import TorchVisionEncoder
from pxd.cluster.executor_kinds import EXECUTOR_KINDS
from pxd.executors.protocol import LoadSpec, ModelDescription, ModelRefused, Progress
from pxd.machine.process.scratch import ensure_directory
from pxd.models.vision import read_vision_cost
from pxd.scheduler.cache_sizes import CacheSizes
from pxd.units import cdiv
from pxd.worker.checks.cached_results import has_passed
from pxd.worker.loading.model_files import open_stage_files, wrap_library_errors
from pxd.worker.loading.stage_memory import (
    LOW_MEMORY_ADVICE,
    check_weights_fit,
    stage_weight_bytes,
)
from pxd.worker.runner import ModelRunner


def load_runner(spec: LoadSpec, progress: Progress) -> ModelRunner:
    """Load layers [start, end), and validate them. Raises `ExecutorError`.

    SGLang does not report its progress, so `progress` gets only a few steps.
    """
    progress(0.0)
    source = Path(spec.path)
    model_files = open_stage_files(spec)
    config = read_config(source, model_files, spec.variant)
    description = describe_supported_model(source, model_files)
    vision = get_supported_vision(source, model_files, spec.variant)
    if vision is not None and vision.mrope:
        config = add_mrope_settings(config, source, vision)
    text_config = skeleton.read_config(source).get_text_config()
    has_rings = ARCHITECTURES[config["model_type"]].has_rings
    layers = slice(spec.start, spec.end)
    sizes = CacheSizes(
        sum(description.kv_bytes_per_token[layers])
        * description.sharding.count_kv_copies(spec.num_gpus),
        sum(description.state_bytes[layers]),
        description.hidden_size,
        spec.layout.min_requests,
    )
    _check_stage_is_supported(spec, description)
    runtime.check_not_started()
    device = torch.device(runtime.choose_device())
    weight_bytes = stage_weight_bytes(model_files, spec.start, spec.end)
    with (
        wrap_library_errors(),
        tempfile.TemporaryDirectory(dir=ensure_directory()) as stage_directory,
    ):
        encoder = None
        encoding_bytes = 0
        if vision is not None and spec.start == 0:
            # Load the encoder before SGLang's pools, which then leave room for it.
            encoder = TorchVisionEncoder(source, model_files, device)
            encoding_bytes = read_vision_cost(source, vision).working_bytes
        free_bytes = free_memory(device)
        check_weights_fit(cdiv(weight_bytes, spec.num_gpus), free_bytes, LOW_MEMORY_ADVICE)
        min_working_bytes = spec.min_working_bytes + encoding_bytes
        needed_bytes = cdiv(weight_bytes + spec.kv_bytes, spec.num_gpus) + min_working_bytes
        multiprocessors = runtime.count_triton_multiprocessors(device.type)
        attention_bytes = estimate_attention_bytes(
            text_config, description.context, multiprocessors
        )
        graph_sizes = choose_graph_sizes(
            context=description.context,
            num_logits=text_config.vocab_size,
            attention_bytes=cdiv(attention_bytes, spec.num_gpus),
            spare_bytes=free_bytes - needed_bytes - EXECUTOR_KINDS["sglang"].gpu_overhead,
            working_bytes=spec.min_working_bytes,
        )
        check_headers(source, model_files, spec.start, spec.end)
        populate_stage_directory(
            source, Path(stage_directory), model_files, spec.start, spec.end, config
        )
        ranks = Ranks(spec.num_gpus)
        # No reference is needed if an earlier load of this stage has passed the comparison.
        reference = None
        if not has_passed(REFERENCE_CHECK):
            reference = compute_reference(spec, model_files)
        progress(0.1)
        stage_spec = runtime.SglangStageSpec(
            source=spec.path,
            stage_directory=stage_directory,
            model_type=config["model_type"],
            start=spec.start,
            end=spec.end,
            num_layers=model_files.layers,
            tied=model_files.tied,
            dtype=model_files.dtype,
            context=description.context,
            sizes=sizes,
            kv_bytes=spec.kv_bytes,
            min_working_bytes=min_working_bytes,
            graph_sizes=graph_sizes,
            reference=reference,
            vision=vision,
            ring_tokens=text_config.sliding_window if has_rings else 0,
            num_ranks=spec.num_gpus,
        )
        # SGLang compiles kernels in parallel jobs. They must leave room for any weights in host
        # memory.
        has_dedicated_memory = device.type == "cuda" and not is_integrated(device)
        local = RankRunner(rank=0)
        ranks.call(local.load, stage_spec, 0 if has_dedicated_memory else weight_bytes)
        progress(0.7)
        runner = SglangRunner(local, ranks, stage_spec)
        validate_stage(runner, stage_spec, progress)
    if encoder is not None:
        runner.config = runner.config._replace(encode_image=encoder.encode)
    progress(1.0)
    return runner


def _check_stage_is_supported(spec: LoadSpec, description: ModelDescription) -> None:
    """Raise `ModelRefused` if SGLang runs the model, but not this part of it in this way."""
    if not description.sharding.divides_among(spec.num_gpus):
        raise ModelRefused(f"SGLang cannot divide it among {spec.num_gpus} GPUs; unset `tp`")
    if spec.host_layers:
        raise ModelRefused("SGLang cannot keep experts in the host's memory")
