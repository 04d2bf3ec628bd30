"""Loads a stage of a model directory into SGLang."""

import gc
import os
import sys
import tempfile
from pathlib import Path

import msgspec
import torch
from msgspec.structs import replace

from pxd.engine.cache_sizes import CacheSizes
from pxd.executors.checkpoints import explained, read_checkpoint
from pxd.executors.protocol import ExecutorError, LoadSpec, ModelRefused, Progress
from pxd.executors.ranks import RankGroup
from pxd.executors.runner import ModelRunner
from pxd.executors.sglang import runtime
from pxd.executors.sglang.architectures import import_sglang, read_config
from pxd.executors.sglang.describe import describe_accepted
from pxd.executors.sglang.images import accepted_vision, with_mrope
from pxd.executors.sglang.runner import SglangRunner
from pxd.executors.sglang.stage_view import make_view
from pxd.executors.sglang.trial import compute_reference, try_stage
from pxd.executors.sglang.weights import check_headers, check_written, watching_weights
from pxd.executors.stage_memory import ADVICE, check_fits, stage_bytes
from pxd.executors.torch.device import free_memory
from pxd.executors.torch.vision_encoder import TorchVisionEncoder
from pxd.models.vision import read_vision_cost
from pxd.process.scratch import own_directory


def load_runner(spec: LoadSpec, progress: Progress) -> ModelRunner:
    """Load layers [start, end), and try them. Raises `ExecutorError`.

    SGLang does not report its progress, so `progress` gets only a few steps.
    """
    progress(0.0)
    source, checkpoint, size = Path(spec.path), read_checkpoint(spec), spec.tensor_parallel
    config = read_config(source, checkpoint, spec.variant)
    description = describe_accepted(source, checkpoint)
    vision = accepted_vision(source, checkpoint, spec.variant)
    if vision is not None and vision.mrope:
        config = with_mrope(config, source)
    own = slice(spec.start, spec.end)
    sizes = CacheSizes(
        sum(description.kv_bytes_per_token[own]),
        sum(description.state_bytes[own]),
        description.hidden_size,
    )
    if description.state_bytes and not (sizes.state_bytes and sizes.token_bytes):
        raise ModelRefused("SGLang needs a layer with attention and a recurrent one in each stage")
    if sizes.state_bytes and size > 1:
        raise ModelRefused("--tp is not possible with recurrent layers; start without it")
    if spec.host_layers:
        raise ModelRefused("SGLang cannot keep experts in the host's memory")
    runtime.check_unused()
    device = torch.device(runtime.choose_device(size))
    # All ranks have equal shares, and their GPUs are usually alike.
    share = -(-stage_bytes(checkpoint, spec.start, spec.end) // size)
    with explained(spec), tempfile.TemporaryDirectory(dir=own_directory()) as view:
        encoder, encoding_bytes = None, 0
        if vision is not None and spec.start == 0:
            # On the GPU of rank 0, whose pools then leave room for it.
            encoder = TorchVisionEncoder(source, checkpoint, device)
            encoding_bytes = read_vision_cost(source, vision).working_bytes
        check_fits(share, free_memory(device), ADVICE)
        check_headers(source, checkpoint, spec.start, spec.end)
        make_view(source, Path(view), checkpoint, spec.start, spec.end, config)
        reference = compute_reference(spec, checkpoint)
        progress(0.1)
        # Never closed: ranks may meet again when they first need another kind of connection.
        rendezvous = _memory_file()
        common = runtime.RankSpec(
            source=spec.path,
            view=view,
            model_type=config["model_type"],
            start=spec.start,
            end=spec.end,
            layers=checkpoint.layers,
            dtype=checkpoint.dtype,
            context=description.context,
            sizes=sizes,
            kv_bytes=spec.kv_bytes,
            min_working_bytes=spec.min_working_bytes,
            reference=reference,
            vision=vision,
            rendezvous_fd=rendezvous,
            size=size,
        )
        specs = [replace(common, min_working_bytes=spec.min_working_bytes + encoding_bytes)]
        specs += [replace(common, rank=rank) for rank in range(1, size)]
        ranks = [msgspec.msgpack.encode(each) for each in specs]
        runner: RankGroup | SglangRunner = (
            RankGroup(load_rank, ranks, [rendezvous]) if size > 1 else load_rank(ranks[0], progress)
        )
    if encoder is not None:
        runner.config = runner.config._replace(encode_image=encoder.encode)
    progress(1.0)
    return runner


def load_rank(options: bytes, progress: Progress = lambda _: None) -> SglangRunner:
    """Load and try the rank that an encoded `RankSpec` describes. Raises `ExecutorError`, and
    whatever SGLang raises."""
    spec = msgspec.msgpack.decode(options, type=runtime.RankSpec)
    import_sglang()
    with watching_weights(Path(spec.source), spec.start, spec.end):
        sglang = runtime.open_runner(spec)
        check_written(sglang.model)
    progress(0.7)
    runner = SglangRunner(sglang, spec)
    try_stage(runner, spec, progress)
    gc.freeze()  # as `import_quickly` did, which the capture of graphs undoes
    return runner


def _memory_file() -> int:
    if sys.platform == "linux":
        return os.memfd_create("pxd-ranks")
    raise ExecutorError("SGLang runs only on Linux")
