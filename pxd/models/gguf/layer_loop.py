"""Describes the layers that a looped model, such as Inkling-2-Mini, runs several times.

The file stores their weights once, but each pass has a KV cache of its own. llama.cpp numbers the
further passes after the last layer. With 4 layers, of which [1, 3) run three times:

    llama.cpp's layer   0 1 2 3 4 5 6 7
    stored layer        0 1 2 3 1 2 1 2
"""

from typing import Annotated, NamedTuple

import msgspec

from pxd.models.config import MAX_LAYERS
from pxd.models.formats.errors import ModelError
from pxd.models.formats.gguf import GgufHeader
from pxd.models.gguf.directory import read_metadata_value

_Count = Annotated[int, msgspec.Meta(ge=0, le=MAX_LAYERS)]


class LayerLoop(NamedTuple):
    """Says which of a file's layers run `num_passes` times for each token."""

    num_layers: int
    looped: range
    num_passes: int

    def stored_layer(self, index: int) -> int:
        """Return the layer whose weights llama.cpp's layer `index` runs."""
        if index < self.num_layers:
            return index
        return self.looped[(index - self.num_layers) % len(self.looped)]

    def passes_of(self, layer: int) -> int:
        return self.num_passes if layer in self.looped else 1


def read_layer_loop(header: GgufHeader, num_layers: int) -> LayerLoop:
    """Return the loop of a model; for most, that is one pass of all layers. Raises `ModelError`."""
    start = read_metadata_value(header, ".loop.start", _Count, 0)
    end = read_metadata_value(header, ".loop.end", _Count, num_layers)
    if not start < end <= num_layers:
        raise ModelError(f"the GGUF file is damaged: it repeats the layers from {start} to {end}")
    key = ".loop.count" if header.setting("loop.count") else ".num_loops"
    num_passes = read_metadata_value(header, key, _Count, 1) or 1
    return LayerLoop(num_layers, range(start, end), num_passes)
