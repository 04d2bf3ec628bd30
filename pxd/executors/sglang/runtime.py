"""Starts SGLang's runtime for one stage, without its server, scheduler or process launcher.

SGLang sees a pipeline of up to three parts: the layers before this stage, its own, and those after
it. It then builds only its own part. `torch.distributed` does not connect the parts; the group that
stands for the pipeline only knows their order. A process can set up the runtime only once.
"""

import logging
import os
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import msgspec
import torch

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.executors.protocol import ExecutorError
from pxd.executors.sglang.passes import MAX_SEQS
from pxd.executors.stage_memory import DEFAULT_KV_TOKENS

CPU_ENGINE = "SGLANG_USE_CPU_ENGINE"
"""SGLang's own setting, without which it does not run on a CPU."""

JOIN_TIMEOUT_S = 300
MEMORY_SHARE = 0.95
"""The share of a GPU's memory for weights and KV; the KV budget is usually smaller."""

_KNOWN_LAYERS = frozenset({"full_attention", "sliding_attention"})


class RankSpec(msgspec.Struct, frozen=True, kw_only=True):
    """One of `size` processes that run layers [start, end) of `layers` together, each on a GPU."""

    view: str  # a directory made by `stage_view`
    start: int
    end: int
    layers: int
    dtype: str  # torch's name of the model's dtype
    kv_bytes: int  # for all ranks together; 0 if no budget is given
    rendezvous_fd: int = -1  # the descriptor of a file that all ranks have open
    rank: int = 0
    size: int = 1


def choose_device(ranks: int = 1) -> str:
    """Choose SGLang's device. Raises `ExecutorError` if there is none, or too few for `ranks`."""
    if torch.cuda.is_available() and torch.version.hip is None:
        if torch.cuda.device_count() < ranks:
            raise ExecutorError(
                f"--tp {ranks} needs {ranks} GPUs, but PyTorch sees {torch.cuda.device_count()}"
            )
        return "cuda"
    if os.environ.get(CPU_ENGINE) == "1":
        return "cpu"
    raise ExecutorError("SGLang needs an NVIDIA GPU, but PyTorch sees none")


def parts_of(start: int, end: int, layers: int) -> tuple[int, list[int]]:
    """Return the stage's index in the pipeline that SGLang sees, and the layers of each part."""
    parts = [part for part in (start, end - start, layers - end) if part]
    return int(start > 0), parts


class PipelineGroupStub:
    """Replaces SGLang's pipeline group. It fails if asked to transport anything."""

    first_rank = 0

    def __init__(self, real: Any, pp_rank: int, size: int) -> None:
        self.rank_in_group = self.rank = pp_rank
        self.world_size = size
        self.ranks = list(range(size))
        self.last_rank = size - 1
        self.is_first_rank, self.is_last_rank = pp_rank == 0, pp_rank == size - 1
        self.local_rank, self.device = real.local_rank, real.device

    def __getattr__(self, name: str) -> Any:
        # Python itself looks up such names, to see whether they exist.
        if name.startswith("__"):
            raise AttributeError(name)
        raise AttributeError(f"stages are not connected by torch.distributed: {name} is missing")


def open_runner(spec: RankSpec) -> Any:
    """Open a `ModelRunner` with weights, KV pool and attention. Waits for the other ranks.

    Raises whatever SGLang raises. The setup lasts for the life of the process.
    """
    device = choose_device(spec.size)
    pp_rank, parts = parts_of(spec.start, spec.end, spec.layers)
    os.environ["SGLANG_PP_LAYER_PARTITION"] = ",".join(map(str, parts))
    # Ranks meet in an in-memory file that nobody else can open, not at a port. Batches do not reach
    # them through SGLang.
    rendezvous = f"file:///proc/self/fd/{spec.rendezvous_fd}"
    os.environ["SGLANG_DISTRIBUTED_INIT_METHOD_OVERRIDE"] = rendezvous
    os.environ["SGLANG_USE_MESSAGE_QUEUE_BROADCASTER"] = "0"

    from sglang.srt.distributed import bootstrap, parallel_state
    from sglang.srt.layers.moe import initialize_moe_config
    from sglang.srt.model_executor.model_runner import ModelRunner
    from sglang.srt.runtime_context import SpawnRanks, get_parallel, publish

    logging.getLogger("sglang").setLevel(logging.WARNING)
    settings = server_settings(spec.view, spec.dtype, device, spec.size, len(parts))
    ranks = SpawnRanks(world_rank=pp_rank * spec.size + spec.rank, gpu_id=spec.rank)
    publish(settings, role="scheduler", ranks=ranks)
    with get_parallel().override(pp_size=1, pp_rank=0):
        bootstrap.init_parallel_runtime(server_args=settings, device=device, dist_port=0)
    initialize_moe_config()
    if len(parts) > 1:
        group = PipelineGroupStub(parallel_state.get_pp_group(), pp_rank, len(parts))
        _forever.enter_context(parallel_state.patch_pipeline_parallel_group(group))
    config = model_config(settings)
    bootstrap.init_layer_runtime(model_config=config)
    with _unwritten_as_nan():
        runner = ModelRunner(
            model_config=config,
            mem_fraction_static=MEMORY_SHARE,
            gpu_id=spec.rank,
            nccl_port=0,
            server_args=settings,
        )
    _allocate_blocks(runner, spec)
    runner.init_attention_backends()
    runner.init_cuda_graphs()
    return runner


_forever = ExitStack()
"""Patches that last for the life of the process."""


def model_config(settings: Any) -> Any:
    """SGLang's `ModelConfig`. Raises `ExecutorError` for a model whose state pxd cannot store, and
    whatever SGLang raises."""
    from sglang.srt.configs.model_config import ModelConfig

    config = ModelConfig.from_server_args(settings)
    unknown = sorted({*(getattr(config.hf_text_config, "layer_types", None) or ())} - _KNOWN_LAYERS)
    if unknown:
        raise ExecutorError(f"it has layers of type {unknown[0]}, whose state pxd cannot store")
    if config.model_is_mrope:
        raise ExecutorError("it uses multimodal rotary positions (M-RoPE)")
    return config


def server_settings(view: str, dtype: str, device: str, size: int = 1, parts: int = 1) -> Any:
    """SGLang's `ServerArgs` for `size` GPUs, in a pipeline of `parts` parts."""
    from sglang.srt.server_args import ServerArgs

    return ServerArgs(
        model_path=view,
        device=device,
        dtype=dtype,
        tp_size=size,
        pp_size=parts,
        page_size=BLOCK_TOKENS,
        max_running_requests=MAX_SEQS,
        mem_fraction_static=MEMORY_SHARE,
        attention_backend="torch_native" if device == "cpu" else None,
        sampling_backend="pytorch",
        # The head decides on batches, prefixes and tokens, so SGLang's own parts for that are off.
        disable_radix_cache=True,
        disable_overlap_schedule=True,
        skip_tokenizer_init=True,
        # One pool for all kinds of layers, because a block is one page of it.
        disable_hybrid_swa_memory=True,
        # Replaying graphs has not been tried with a pipeline whose parts run elsewhere.
        disable_cuda_graph=True,
        dist_timeout=JOIN_TIMEOUT_S,
        log_level="warning",
        random_seed=0,
    )


def _allocate_blocks(runner: Any, spec: RankSpec) -> None:
    """Make SGLang allocate as many KV positions as the budget allows, by its own calculation."""
    from sglang.srt.runtime_context import get_schedule

    tokens = DEFAULT_KV_TOKENS
    if spec.kv_bytes:
        runner.init_kv_cache_configurator()
        budget = runner.kv_cache_configurator.config_from_budget(spec.kv_bytes // spec.size)
        tokens = budget.max_total_num_tokens
    # One more block is for self-checks.
    with get_schedule().override(max_total_tokens=tokens + BLOCK_TOKENS):
        runner.alloc_memory_pool()


@contextmanager
def _unwritten_as_nan() -> Iterator[None]:
    """Fill newly allocated tensors with NaN.

    SGLang does not report missing tensors; their parameters would hold random memory.
    """
    before = torch.are_deterministic_algorithms_enabled()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        torch.use_deterministic_algorithms(True, warn_only=True)
        try:
            yield
        finally:
            torch.use_deterministic_algorithms(before)
