"""Loads a pipeline stage, which is a range of layers, from a GGUF model.

llama.cpp loads only whole models. So the weights and caches of other stages are made absent
(`absent.py`), and their nodes are cut from each graph (`graph_cut.py`).

The last stage also loads the multi-token prediction (MTP) head, if the file has one that fits.
For other drafters, see `draft_model.py`.
"""

import os
from functools import partial
from pathlib import Path

import numpy as np

from pxd.backends.llama_cpp.allocator import ContextAllocator
from pxd.backends.llama_cpp.context import ContextOptions
from pxd.backends.llama_cpp.draft_model import DraftModel, check_finite
from pxd.backends.llama_cpp.library import find_gpus, free_memory, has_dedicated_vram, llama
from pxd.backends.llama_cpp.model import (
    Embedding,
    LlamaModel,
    estimate_weight_bytes,
    force_long_rope,
    simulate,
    strip_tokenizer,
)
from pxd.backends.llama_cpp.mtp_head import LlamaMtpHead, mtp_bytes
from pxd.backends.llama_cpp.prefault import prefaulting_weights
from pxd.backends.llama_cpp.runner import LlamaRunner
from pxd.backends.llama_cpp.sizes import measure_layers
from pxd.backends.llama_cpp.splits import find_graph_part
from pxd.backends.llama_cpp.stage_header import count_layers, keep_own_tensors, with_image_grids
from pxd.backends.llama_cpp.validation import find_decode_mismatch
from pxd.backends.llama_cpp.vision import VisionEncoder
from pxd.cluster.reports import VISION_ENCODER
from pxd.executors.protocol import (
    DEFAULT_SCRATCH_BYTES,
    ExecutorError,
    LoadSpec,
    ModelRefused,
    Progress,
)
from pxd.executors.unusable_gpu import fail_if_gpu_required
from pxd.models.formats.gguf import GgufHeader
from pxd.models.gguf.directory import DRAFT_FILE, WEIGHTS, lazy_table_bytes, read_model_header
from pxd.models.gguf.projector import Projector
from pxd.planning.cost.llama_cpp_cache import LayerSizes
from pxd.worker.checks.cached_results import run_once
from pxd.worker.checks.fast_paths import (
    is_fast_path_allowed,
    record_fast_path,
    try_fast_path,
    use_fast_path,
)
from pxd.worker.loading.model_files import (
    as_executor_error,
    find_usable_vision,
    open_stage_files,
    wrap_library_errors,
)
from pxd.worker.loading.stage_memory import (
    LOW_MEMORY_ADVICE,
    available_host_memory,
    check_weights_fit,
)
from pxd.worker.runner import MtpRow
from pxd.worker.sampling.candidates import MIN_VOCAB_SIZE


def _enable_fast_paths(options: ContextOptions) -> ContextOptions:
    """Return `options` with the fast paths that `--disable` allows. Raises `ExecutorError`."""
    if options.kv_bits == 8 and not is_fast_path_allowed("flash-attention"):
        raise ExecutorError("--kv-bits 8 needs flash-attention, which --disable turns off")
    if b"CUDA" in llama.llama_print_system_info() and not use_fast_path("cuda-graphs"):
        os.environ["GGML_CUDA_DISABLE_GRAPHS"] = "1"
    return options._replace(
        flash_attention=options.kv_bits == 8 or use_fast_path("flash-attention"),
        op_offload=not find_gpus() or use_fast_path("op-offload"),
    )


@wrap_library_errors()
@as_executor_error()
def load_runner(spec: LoadSpec, progress: Progress) -> LlamaRunner:
    """Load the layers of `spec`, and allocate their KV cache. Raises `ExecutorError`."""
    if not find_gpus():
        fail_if_gpu_required("this build of llama.cpp found no GPU")
    path = Path(spec.path)
    files = open_stage_files(spec)
    header = read_model_header(path)
    layers = range(spec.start, spec.end)
    is_last = spec.end == files.layers
    projector, encoder = _load_vision(spec)

    has_image_grids = projector is not None and projector.uses_mrope
    part = None
    if len(layers) < files.layers:
        part = find_graph_part(header, layers, has_image_grids=has_image_grids)
    # In the other cases, pxd looks up the embeddings itself, and llama.cpp needs no table.
    takes_token_ids = part is None and not has_image_grids
    own = header if takes_token_ids else keep_own_tensors(header, layers)
    loaded = force_long_rope(with_image_grids(header) if has_image_grids else header)

    # Simulate first, to refuse what does not fit before any weight is read.
    options = _enable_fast_paths(ContextOptions(spec.variant.kv_bits, files.yarn))
    host_layers = layers[: spec.host_layers]
    simulated = simulate(loaded, host_layers)
    measure = partial(measure_layers, simulated, loaded, options, layers)
    layer_sizes = run_once("layer sizes", LayerSizes, measure)
    device_bytes = _check_memory(own, host_layers)
    # With unified memory, the host reads logits as fast as the device does.
    if is_last and has_dedicated_vram() and simulated.vocab_size >= MIN_VOCAB_SIZE:
        options = options._replace(finds_candidates=use_fast_path("device-top-k"))
    has_mtp = False
    # If all layers keep their experts in RAM, so does the MTP head.
    has_mtp_on_host = spec.host_layers == len(layers)
    mtp_head_bytes = mtp_bytes(header, layer_sizes) if is_last else 0
    if mtp_head_bytes:
        required_bytes = (
            device_bytes + (0 if has_mtp_on_host else mtp_head_bytes) + spec.working_bytes
        )
        check = partial(_simulate_mtp_head, loaded, options, required_bytes)
        has_mtp = try_fast_path("mtp", check)
    drafter = DraftModel(path, options, spec.start)
    draft_cost = None
    if is_last and not mtp_head_bytes:
        if DRAFT_FILE not in files.incomplete_tensors:
            draft_cost = drafter.measure(simulated, layer_sizes)
        elif spec.layout.draft_bytes:
            record_fast_path("mtp", "its draft file is missing or damaged; pull and load it again")
        else:
            record_fast_path("mtp", "it was loaded without its draft file, and without room for it")

    is_lazy = lazy_table_bytes(own) > 0
    # Only files can be mapped. A stage prefers a header without a tokenizer, which loads faster.
    opens_files = loaded is header and (part is None or is_lazy or simulated.has_tokenizer)
    own_share = _count_bytes(own) / _count_bytes(header)  # llama.cpp counts absent weights too.
    with prefaulting_weights():
        model = LlamaModel(
            sorted(path.glob(WEIGHTS)) if opens_files else strip_tokenizer(loaded),
            host_layers=range(spec.start, spec.end + 1) if has_mtp_on_host else host_layers,
            absent=header.tensors.keys() - own.tensors.keys(),
            progress=lambda done: progress(min(1.0, done / own_share)),
            mtp=has_mtp,
            lazy=is_lazy,
            like=simulated,
        )
    progress(1.0)
    mtp_head = _open_mtp_head(model, options, header) if has_mtp else None

    # Plans count the embedding table on the card, but llama.cpp leaves it on the host.
    # The exception is a tied table that also serves as this stage's lm_head.
    has_table_on_host = has_dedicated_vram() and spec.start == 0 and not (files.tied and is_last)
    options = options._replace(part=part, feeds_mtp=mtp_head is not None)
    allocator = ContextAllocator(
        model,
        simulated,
        options,
        layer_sizes,
        compute_bytes=_budget_compute_buffers(spec, mtp_head),
        spare_bytes=files.embedding_bytes if has_table_on_host else 0,
        # Image tokens that attend to each other must run in one call.
        min_batch=projector.max_tokens if projector and projector.bidirectional else 0,
        snapshots=layer_sizes.can_snapshot and use_fast_path("state-snapshots"),
        draft_bytes=draft_cost.memory_bytes if draft_cost else 0,
    )
    embedding = Embedding(header) if spec.start == 0 and not takes_token_ids else None
    runner = LlamaRunner(
        allocator,
        spec.cache_target,
        layers,
        last=is_last,
        embedding=embedding,
        projector=projector,
        encode_image=encoder,
        mtp_head=mtp_head,
        drafter=drafter if draft_cost else None,
    )
    runner.config = runner.config._replace(decode_mismatch=find_decode_mismatch(runner))
    return runner


def _count_bytes(header: GgufHeader) -> int:
    return sum(tensor.nbytes for tensor in header.tensors.values())


def _check_memory(stage: GgufHeader, host_layers: range) -> int:
    """Return the bytes of weights on the device. Raises `NoMemory` unless all weights fit."""
    on_gpu = has_dedicated_vram()
    device_bytes = estimate_weight_bytes(stage, host_layers, on_gpu=on_gpu)
    check_weights_fit(device_bytes, free_memory(), LOW_MEMORY_ADVICE)
    # Pinned memory cannot be swapped out.
    if pinned_bytes := estimate_weight_bytes(stage, range(0), on_gpu=on_gpu) - device_bytes:
        advice = f"their experts need that much RAM, so {LOW_MEMORY_ADVICE}"
        check_weights_fit(pinned_bytes, available_host_memory(), advice)
    return device_bytes


def _simulate_mtp_head(header: GgufHeader, options: ContextOptions, required_bytes: int) -> None:
    """Raise unless the stage fits in memory with its MTP head, and llama.cpp accepts that head."""
    check_weights_fit(required_bytes, free_memory(), LOW_MEMORY_ADVICE)
    LlamaMtpHead(simulate(header, mtp=True), options)


def _budget_compute_buffers(spec: LoadSpec, mtp_head: LlamaMtpHead | None) -> int:
    """Return the bytes that the main context's compute buffers may take."""
    # llama.cpp gets three quarters of the working memory. The rest is for frames and sampling.
    compute_bytes = (spec.working_bytes or DEFAULT_SCRATCH_BYTES) * 3 // 4
    if mtp_head is not None:
        compute_bytes -= mtp_head.compute_bytes
    return max(0, compute_bytes)


def _load_vision(spec: LoadSpec) -> tuple[Projector | None, VisionEncoder | None]:
    """Return the projector if the stage takes images, and the encoder if it is also the first."""
    path = Path(spec.path)
    if not find_usable_vision(path, spec.variant):
        return None, None
    projector = Projector(path)
    if spec.start != 0:
        return projector, None
    try:
        return projector, VisionEncoder(path)
    except ModelRefused as refusal:
        # Report the reason, and go on with text only.
        record_fast_path(VISION_ENCODER, str(refusal))
        return None, None


def _open_mtp_head(
    model: LlamaModel, options: ContextOptions, header: GgufHeader
) -> LlamaMtpHead | None:
    """Return the MTP head, or None if its first pass fails."""
    mtp_head = None
    # Some MTP heads have their own table.
    own_table = f"blk.{count_layers(header)}.nextn.embed_tokens.weight"
    has_embeddings = model.has_embedding_table or own_table in header.tensors

    def run() -> None:
        nonlocal mtp_head
        mtp_head = LlamaMtpHead(model, options, None if has_embeddings else Embedding(header))
        logits, _ = mtp_head([MtpRow([0], np.zeros((1, model.output_size), np.float32))])
        check_finite(logits)

    return mtp_head if try_fast_path("mtp", run) else None
