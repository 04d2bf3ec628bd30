"""Keeps Qwen3.8-Flash-Next's answers the same after its state is restored.

llama.cpp saves the M-RoPE row and column of the indexer's keys only if the model has its n-gram
layer (`llama_kv_cache::has_cell_ext`), which later stages lack. After a restore, it would rotate
those keys by zeros, and attend to the wrong tokens. In text, the row and the column equal the
token's index, which is always saved. So such a stage rotates by the index alone.

This can go once `tests/executors/llama_cpp/test_restores.py` passes without it.
"""

from typing import Annotated

import msgspec

from pxd.executors.llama_cpp.model import strip_tokenizer
from pxd.models.formats.errors import ModelError
from pxd.models.formats.gguf import UINT32, GgufHeader, Metadata, encode_value
from pxd.models.gguf.directory import read_metadata_value

_ARCHITECTURE = "qwen4exp"
_SECTIONS_KEY = f"{_ARCHITECTURE}.rope.dimension_sections"
_Size = Annotated[int, msgspec.Meta(ge=0, le=1 << 16)]


def find_restore_problem(header: GgufHeader) -> str:
    """Return why a stage of this model needs the n-gram layer; empty if it does not.

    The frequencies take turns among the index, the row and the column, each until its section is
    used up. Text leaves any further ones unrotated, so the index cannot stand in for those.
    """
    if header.architecture != _ARCHITECTURE:
        return ""
    sections = read_metadata_value(header, _SECTIONS_KEY, tuple[_Size, _Size, _Size, _Size])
    num_dims = read_metadata_value(header, ".rope.dimension_count", _Size, 2 * sum(sections))
    frequencies = range(min(num_dims // 2, sum(sections)))
    if all(index // 3 < sections[index % 3] for index in frequencies):
        return ""
    return (
        f"with the RoPE sections {list(sections)}, {_ARCHITECTURE} would answer differently "
        "after a cache hit"
    )


def with_restorable_positions(stage: GgufHeader) -> GgufHeader:
    """Return the header to load: `stage` itself if it is not affected. Raises `ModelError`."""
    if stage.architecture != _ARCHITECTURE or stage.setting("ple.layers"):
        return stage
    if problem := find_restore_problem(stage):
        raise ModelError(problem)
    encoded = {**stage.metadata.encoded, _SECTIONS_KEY: encode_value(UINT32, [1, 0, 0, 0])}
    return strip_tokenizer(stage._replace(metadata=Metadata(encoded)))
