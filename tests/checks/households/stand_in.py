"""Writes the models of a household. All their weights are zero."""

from pathlib import Path

from pxd.models.catalog import CatalogEntry, find_catalog_entry
from pxd.models.formats.gguf import GgufHeader, GgufTensor, read_header
from pxd.models.gguf.projector import Projector
from pxd.store.importers.preview import preview
from tests.backends.llama_cpp.tiny import TEMPLATE
from tests.backends.llama_cpp.tiny_vision import write_projector
from tests.simulated_card.shapes import (
    F32,
    SHAPES,
    catalog_shape,
    write_draft_file,
    write_header,
    write_real_size,
    write_sparse_gguf,
)

PROJECTORS = {"qwen35": "qwen3vl_merger", "qwen35moe": "qwen3vl_merger", "gemma4": "gemma4v"}


def find_stand_in(name: str) -> CatalogEntry:
    """Return a model of the catalog. Raises `ValueError` unless its family can be written."""
    entry = find_catalog_entry(name)
    if entry is None or catalog_shape(entry.name) is None:
        raise ValueError(f"{name} is no Qwen3.5 to 3.8, Gemma 4, gpt-oss, Inkling or DeepSeek V4")
    return entry


def write_stand_in(name: str, path: Path, size: int | None = None) -> Path:
    """Like `write_real_size`, with a draft file and a vision encoder of the catalog's sizes."""
    entry = find_stand_in(name)
    header = read_header(write_real_size(entry.name, path, size))
    write_draft_file(entry.name, path)
    if real := entry.cost_with_vision(entry.gguf[0]):
        file = path.with_name("mmproj-F16.gguf")
        write_projector(PROJECTORS[header.architecture], file, real.hidden_size)
        with preview(path) as directory:
            tiny = Projector(directory).cost()
        missing_bytes = real.vision_bytes - tiny.weight_bytes - tiny.working_bytes
        padding = {"v.padding": GgufTensor((max(1, missing_bytes // 4),), F32)}
        projector = read_header(file)
        write_header(GgufHeader(projector.metadata, {**projector.tensors, **padding}), file)
    return path


def write_tiny_model(directory: Path, preamble: str = "") -> None:
    """Write a repository. The `preamble` of its chat template tells its uploads apart."""
    write_sparse_gguf(SHAPES["small-hybrid"], directory / "tiny-Q4_0.gguf", preamble + TEMPLATE)
