"""Starts SGLang's runtime for one stage, without its server, scheduler or process launcher.

SGLang sees a pipeline of up to three parts: the layers before this stage, its own, and those after
it. It then builds only its own part. `torch.distributed` does not connect the parts; the group that
stands for the pipeline only knows their order. A process can set up the runtime only once.

Call `open_runner` to get SGLang's `ModelRunner`, then `allocate_pools`, and optionally
`capture_graphs`.
"""

import gc
import logging
import os
import sys
import tempfile
import warnings
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from importlib.util import find_spec
from typing import Any, NamedTuple

import msgspec
import torch

from pxd.backends.sglang import patches
from pxd.backends.sglang.architectures import CPU_ENGINE_ENV, register_architecture
from pxd.backends.sglang.passes import MAX_SEQS
from pxd.backends.sglang.tensor_parallel import SglangAllReduce, override_tp_rank
from pxd.cluster.executor_kinds import EXECUTOR_KINDS
from pxd.executors.protocol import ExecutorError, ModelRefused
from pxd.models.vision import Vision
from pxd.scheduler.blocks import BLOCK_TOKENS, blocks_for
from pxd.scheduler.cache_sizes import CacheSizes
from pxd.worker.checks.validate import NUM_BLOCKS
from pxd.worker.loading.stage_memory import LOW_MEMORY_ADVICE, cache_capacity

ATTENTION_BACKENDS = {"cuda": None, "cpu": "torch_native"}
"""SGLang's attention backend by device. With None, SGLang picks the best for the GPU and model."""
_HOPPER = 9
_BLACKWELL = 10
"""The major compute capabilities of those data center GPUs."""

MEM_FRACTION_STATIC = 0.95
"""The share of memory for weights and KV, though pxd sizes the pools. Without it, SGLang may wait
until it has captured graphs before it gives them memory."""
MIN_STATE_SLOTS = 3
"""Validation runs this many requests together."""
SPARE_STATES = 3
"""A stage takes the memory of this many states beyond its cache's budget: one for padding, one for
health checks, and one as a buffer for copies to and from the host."""

_permanent_patches = ExitStack()
"""Patches that last for the life of the process."""
_has_started = False
"""Whether this process has called `open_runner`, even without success."""


class ReferenceOutput(NamedTuple):
    """What transformers computes for validation's prompt with a stage's layers before `end`."""

    end: int
    values: bytes  # float32 (tokens, hidden or vocab)


class SglangStageSpec(msgspec.Struct, frozen=True, kw_only=True):
    """Layers [start, end) of `num_layers`, or one rank's shard of them."""

    source: str  # the model's directory
    stage_directory: str  # links to only this stage's files
    model_type: str
    start: int
    end: int
    num_layers: int
    tied: bool  # whether the files have no `lm_head` beside the embedding
    dtype: str  # torch's name of the model's dtype
    context: int
    sizes: CacheSizes  # of all ranks together
    kv_bytes: int  # 0 if no budget is given
    min_working_bytes: int
    graph_sizes: list[int]  # the numbers of rows for which a CUDA graph is captured
    reference: ReferenceOutput | None  # None if this load makes no comparison with transformers
    vision: Vision | None  # None if it takes no images
    ring_tokens: int  # the sliding window, if its KV is kept in rings (`window_rings.py`), or 0
    num_ranks: int  # one for each GPU
    rank: int = 0

    @property
    def is_last(self) -> bool:
        """Whether this process computes logits. With tensor parallelism, only rank 0 does."""
        return self.end == self.num_layers and self.rank == 0


def check_not_started() -> None:
    """Raise `ExecutorError` if this process has set up the runtime already."""
    if _has_started:
        raise ExecutorError("SGLang can load only once in a process; start another process")


def choose_device() -> str:
    """Choose SGLang's device. Raises `ExecutorError` if there is none."""
    if torch.cuda.is_available() and torch.version.hip is None:
        return "cuda"
    if os.environ.get(CPU_ENGINE_ENV) == "1":
        return "cpu"
    raise ExecutorError("SGLang needs an NVIDIA GPU, but PyTorch sees none")


def partition_layers(start: int, end: int, num_layers: int) -> tuple[int, list[int]]:
    """Return the stage's rank in the pipeline that SGLang sees, and each rank's number of layers.

    For layers [4, 10) of 32, that is (1, [4, 6, 22]).
    """
    layer_partition = [part for part in (start, end - start, num_layers - end) if part]
    pp_rank = 1 if start > 0 else 0
    return pp_rank, layer_partition


class PipelineGroupStub:
    """Replaces SGLang's pipeline group. It fails if asked to transport anything."""

    first_rank = 0

    def __init__(self, real: Any, pp_rank: int, size: int) -> None:
        self.rank_in_group = self.rank = pp_rank
        self.world_size = size
        self.ranks = list(range(size))
        self.last_rank = size - 1
        self.is_first_rank = pp_rank == 0
        self.is_last_rank = pp_rank == size - 1
        self.local_rank = real.local_rank
        self.device = real.device

    def graph_capture(self, context: Any) -> AbstractContextManager[Any]:
        """A graph has no transport between stages, so there is nothing to prepare."""
        return nullcontext(context)

    def __getattr__(self, name: str) -> Any:
        # Python itself looks up such names, to see whether they exist.
        if name.startswith("__"):
            raise AttributeError(name)
        raise AttributeError(f"stages are not connected by torch.distributed: {name} is missing")


def open_runner(spec: SglangStageSpec, all_reduce: SglangAllReduce) -> Any:
    """Open a `ModelRunner` with its weights.

    Raises whatever SGLang raises. The setup lasts for the life of the process.
    """
    global _has_started
    _has_started = True
    device = choose_device()
    pp_rank, layer_partition = partition_layers(spec.start, spec.end, spec.num_layers)
    _set_environment(spec, layer_partition)
    register_architecture(spec.model_type, range(spec.start, spec.end))

    from sglang.srt.configs.model_config import ModelConfig
    from sglang.srt.distributed import bootstrap, parallel_state
    from sglang.srt.layers.moe import initialize_moe_config
    from sglang.srt.layers.quantization import fp4_utils, fp8_utils, unquant
    from sglang.srt.layers.utils import PPMissingLayer
    from sglang.srt.model_executor.model_runner import ModelRunner
    from sglang.srt.runtime_context import SpawnRanks, get_parallel, publish

    logging.getLogger("sglang").setLevel(logging.WARNING)
    server_args = _make_server_args(spec, device, len(layer_partition))
    ranks = SpawnRanks(world_rank=pp_rank, gpu_id=0)
    # Set up SGLang's global state, as its own scheduler process would. Later calls read what
    # earlier ones have set, so keep their order. `scripts/check sglang` runs all this on a CPU.
    publish(server_args, role="scheduler", ranks=ranks)
    # Start as a pipeline of one, since no other part will connect. The stub below replaces it.
    with get_parallel().override(pp_size=1, pp_rank=0):
        bootstrap.init_parallel_runtime(server_args=server_args, device=device, dist_port=0)
    initialize_moe_config()
    fp8_utils.initialize_fp8_gemm_config()
    fp4_utils.initialize_fp4_gemm_config()
    group = PipelineGroupStub(parallel_state.get_pp_group(), pp_rank, len(layer_partition))
    _permanent_patches.enter_context(parallel_state.patch_pipeline_parallel_group(group))
    if spec.num_ranks > 1:
        _permanent_patches.enter_context(override_tp_rank(spec.rank, spec.num_ranks, all_reduce))
    config = ModelConfig.from_server_args(server_args)
    bootstrap.init_layer_runtime(model_config=config)
    unquant.initialize_bf16_gemm_config(config.hf_config.architectures)
    _choose_kernels(config)
    _permanent_patches.enter_context(patches.key_tuning_by(spec.source))
    with (
        _fill_new_tensors_with_nan(),
        patches.disable_vocab_sharding() if spec.num_ranks > 1 else nullcontext(),
    ):
        runner = ModelRunner(
            model_config=config,
            mem_fraction_static=MEM_FRACTION_STATIC,
            gpu_id=0,
            nccl_port=0,
            server_args=server_args,
        )
    if runner.kv_cache_dtype != getattr(torch, spec.dtype):
        raise ExecutorError(f"SGLang has chosen KV in {runner.kv_cache_dtype}, not {spec.dtype}")
    if spec.tied and config.hf_text_config.tie_word_embeddings:
        # Only an unsplit model has this setting, which some ignore, such as SGLang's Qwen2 MoE.
        runner.model.lm_head.weight = runner.model.model.embed_tokens.weight
    if not spec.is_last:
        # Some models build an `lm_head` on every stage.
        runner.model.lm_head = PPMissingLayer()
        group.is_last_rank = False
    return runner


def _choose_kernels(model_config: Any) -> None:
    """Have SGLang choose the kernels of experts and recurrent layers, and keep its choice in force
    outside the runner's own methods, too, as for `capture_graphs`."""
    from sglang.srt.configs import model_execution
    from sglang.srt.runtime_context import install_model_execution_configs

    role = model_execution.ModelRole.TARGET
    choices = model_execution.resolve_model_execution_configs({role: model_config})
    install_model_execution_configs(choices)
    _permanent_patches.enter_context(model_execution.model_role_scope(role))


def _set_environment(spec: SglangStageSpec, layer_partition: list[int]) -> None:
    """Pass the settings that SGLang reads from the environment."""
    os.environ["SGLANG_PP_LAYER_PARTITION"] = ",".join(map(str, layer_partition))
    # SGLang needs a process group, even of one. Its store is a file in memory, not a port.
    rendezvous = f"file:///proc/self/fd/{_create_memory_file()}"
    os.environ["SGLANG_DISTRIBUTED_INIT_METHOD_OVERRIDE"] = rendezvous
    # Neither library authenticates, and by default they listen on the network.
    os.environ.update(GLOO_SOCKET_IFNAME="lo", NCCL_SOCKET_IFNAME="=lo", NCCL_IB_DISABLE="1")
    os.environ["SGLANG_USE_MESSAGE_QUEUE_BROADCASTER"] = "0"
    os.environ["SGLANG_MAMBA_CONV_DTYPE"] = spec.dtype


def _create_memory_file() -> int:
    """Return the descriptor of a new anonymous file."""
    if sys.platform != "linux":
        raise ExecutorError("SGLang runs only on Linux")
    if hasattr(os, "memfd_create"):
        return os.memfd_create("pxd-sglang")
    # Builds of Python for old versions of glibc lack that function.
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())


def _make_server_args(spec: SglangStageSpec, device: str, pp_size: int) -> Any:
    from sglang.srt.server_args import ServerArgs

    return ServerArgs(
        model_path=spec.stage_directory,
        device=device,
        dtype=spec.dtype,
        context_length=spec.context,
        pp_size=pp_size,
        page_size=BLOCK_TOKENS,
        max_running_requests=MAX_SEQS,
        mem_fraction_static=MEM_FRACTION_STATIC,
        mamba_ssm_dtype="float32",
        attention_backend="triton" if spec.ring_tokens else _choose_attention_backend(device),
        sampling_backend="pytorch",
        # pxd does its own batching, prefix caching and tokenizing.
        disable_radix_cache=True,
        disable_overlap_schedule=True,
        skip_tokenizer_init=True,
        # Without rings, all kinds of layers have one pool, because a block is one page of it.
        disable_hybrid_swa_memory=not spec.ring_tokens,
        cuda_graph_bs_decode=spec.graph_sizes,
        # A prompt's kernels take long enough to hide their launches.
        cuda_graph_backend_prefill="disabled",
        log_level="warning",
        random_seed=0,
    )


def _choose_attention_backend(device: str) -> str | None:
    # On Hopper, SGLang picks FlashAttention 3, which it has only for x86, and so not on a GH200.
    is_hopper = device == "cuda" and torch.cuda.get_device_capability()[0] == _HOPPER
    return "triton" if is_hopper and not find_spec("sgl_fa3") else ATTENTION_BACKENDS[device]


def count_triton_multiprocessors(device: str) -> int:
    """Return the GPU's multiprocessors if Triton decodes latent attention (MLA) on it; else 0."""
    if device != "cuda":
        return 0
    card = torch.cuda.get_device_properties(0)
    has_own_kernel = card.major in (_HOPPER, _BLACKWELL) and not _choose_attention_backend(device)
    return 0 if has_own_kernel else int(card.multi_processor_count)


def choose_capacity(spec: SglangStageSpec, min_free_bytes: int) -> tuple[int, int]:
    """Return how many blocks and requests a stage offers, given what its fullest GPU has free.

    Raises `ExecutorError` if there is no memory for them.
    """
    rank_bytes = min_free_bytes - spec.min_working_bytes
    if choose_device() == "cuda":
        rank_bytes -= EXECUTOR_KINDS["sglang"].gpu_overhead
    free_bytes = spec.num_ranks * rank_bytes - SPARE_STATES * spec.sizes.state_bytes
    num_blocks, max_requests = cache_capacity(spec.sizes, spec.kv_bytes, free_bytes, spec.context)
    if num_blocks < 1:
        raise ExecutorError(f"there is no memory for one KV block; {LOW_MEMORY_ADVICE}")
    return num_blocks, max_requests


def allocate_pools(runner: Any, num_blocks: int, max_requests: int, ring_tokens: int) -> None:
    """Have SGLang allocate KV and state, and set up attention without graphs."""
    from sglang.srt.mem_cache.kv_cache_configurator import (
        MemoryPoolConfig,
        allocate_runner_memory_pool,
    )
    from sglang.srt.runtime_context import attention_backends, get_schedule

    if runner.page_size != BLOCK_TOKENS:
        raise ModelRefused(f"on this GPU, SGLang needs pages of {runner.page_size} tokens for it")
    # One extra block and one extra state are for health checks.
    num_states = max(max_requests + 1, MIN_STATE_SLOTS)
    # Validation needs `NUM_BLOCKS`, however small the budget is.
    num_tokens = max(num_blocks + 1, NUM_BLOCKS) * BLOCK_TOKENS
    pools = MemoryPoolConfig(max_total_num_tokens=num_tokens, max_running_requests=MAX_SEQS)
    if ring_tokens:
        pools.full_max_total_num_tokens = num_tokens
        # SGLang adds a slot for padding to its pool of states, but not a ring to this one.
        pools.swa_max_total_num_tokens = blocks_for((num_states + 1) * ring_tokens) * BLOCK_TOKENS
    with (
        get_schedule().override(max_mamba_cache_size=num_states),
        patches.override_pool_sizes(pools),
    ):
        runner.bind_memory_pool(allocate_runner_memory_pool(runner))
    # `attention_backends` returns those for (prefill, decode).
    if runner.sliding_window_size and attention_backends()[1] == "triton":
        # Triton would decode with a window that is one token short. Prompts use their own mask.
        # Remove this once SGLang's `update_sliding_window_buffer` counts the current token, or the
        # window will be too long: https://github.com/sgl-project/sglang/pull/32087
        runner.sliding_window_size += 1
    runner.init_attention_backends()
    with patches.skip_pipeline_warmup():
        runner.init_cuda_graphs(capture_decode_cuda_graph=False)


def supports_cuda_graphs(runner: Any) -> bool:
    """Whether the runner's attention can be part of a CUDA graph."""
    return bool(runner.decode_attention_backend_str != "torch_native")


def capture_graphs(runner: Any) -> None:
    """Capture a CUDA graph for decoding each of `graph_sizes`, and use them from now on."""
    from sglang.srt.model_executor.runner.decode_cuda_graph_runner import DecodeCudaGraphRunner

    with torch.no_grad():
        runner.decode_cuda_graph_runner = DecodeCudaGraphRunner(runner)


def drop_graphs(runner: Any) -> None:
    """Decode without graphs, and free their memory."""
    runner.decode_cuda_graph_runner = None
    gc.collect()
    torch.cuda.empty_cache()


@contextmanager
def _fill_new_tensors_with_nan() -> Iterator[None]:
    """Fill newly allocated tensors with NaN.

    SGLang does not report missing tensors; their parameters would hold random memory.
    `check_all_loaded` in `weights.py` looks for the NaN that remain.

    The filling is a side effect of PyTorch's deterministic mode.
    """
    before = torch.are_deterministic_algorithms_enabled()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        torch.use_deterministic_algorithms(True, warn_only=True)
        try:
            yield
        finally:
            torch.use_deterministic_algorithms(before)
