"""Describes a GGUF model with the sizes that llama.cpp reports for it.

No weights are read: the sizes come from a simulated model, and from the file's header.
"""

import operator
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from pxd.backends.llama_cpp.context import ContextOptions
from pxd.backends.llama_cpp.draft_model import DraftModel
from pxd.backends.llama_cpp.graph_cut import row_width
from pxd.backends.llama_cpp.library import llama
from pxd.backends.llama_cpp.model import simulate
from pxd.backends.llama_cpp.mtp_head import mtp_bytes
from pxd.backends.llama_cpp.sizes import measure_layers
from pxd.backends.llama_cpp.splits import find_splits
from pxd.backends.llama_cpp.vision import find_vision_problem
from pxd.bounds import MAX_REASON
from pxd.executors.protocol import ModelDescription
from pxd.model_options import DEFAULT_VARIANT, ModelVariant
from pxd.models.gguf.directory import read_model_header
from pxd.planning.cost.llama_cpp_cache import is_long_enough
from pxd.worker.loading.model_files import (
    DEFAULT_CONTEXT,
    as_executor_error,
    build_description,
    find_usable_vision,
    open_files,
)


@as_executor_error()
def describe(path: Path, variant: ModelVariant = DEFAULT_VARIANT) -> ModelDescription:
    """Describe a model for planning. Raises `ExecutorError` if llama.cpp cannot run it."""
    files = open_files(path, variant)
    header = read_model_header(path)
    model = simulate(header)
    options = ContextOptions(variant.kv_bits, files.yarn)
    sizes = measure_layers(model, header, options)
    head_bytes = mtp_bytes(header, sizes)
    drafter = DraftModel(path, options)
    splits = find_splits(header)
    can_be_stage = partial(
        is_long_enough, sizes.kv_bytes_per_token, sizes.state_bytes, sizes.window_bytes_per_token
    )
    widths = {
        cut: row_width(crossing)
        for cut, crossing in splits.crossing.items()
        if can_be_stage(0, cut) and can_be_stage(cut, files.layers)
    }
    description = build_description(
        files,
        # The values per token that go from stage to stage.
        hidden_size=max(widths.values(), default=model.hidden_size),
        context=files.context or llama.llama_model_n_ctx_train(model.pointer) or DEFAULT_CONTEXT,
        kv_bytes_per_token=sizes.planned_kv_bytes_per_token,
        state_bytes=sizes.planned_state_bytes,
        splits=tuple(widths),
        why_whole=splits.why_whole,
    )
    layer_bytes = tuple(map(operator.add, files.layer_bytes, sizes.planned_overhead_bytes))
    return replace(
        description,
        layer_bytes=layer_bytes,
        mtp_bytes=head_bytes,
        draft=None if head_bytes else drafter.measure(model, sizes),
        lazy_bytes=files.lazy_bytes,
        is_paged=sizes.is_paged,
        can_snapshot=sizes.can_snapshot,
        why_no_images=find_vision_problem(path)[:MAX_REASON]
        if find_usable_vision(path, variant)
        else "",
    )
