"""Says which of a GGUF file's tensors a stage holds. Bad metadata raises `ModelError`."""

from pxd.backends.llama_cpp.tensor_names import parse_layer_index
from pxd.models.formats.errors import ModelError
from pxd.models.formats.gguf import STRING, GgufHeader, Metadata, encode_value
from pxd.models.gguf.directory import LAZY_TABLE, read_metadata_value
from pxd.planning.cost import tensors as tensor_names

EMBEDDING = "token_embd.weight"
LM_HEAD = "output.weight"
MAX_LAYERS = 512
NO_IMAGE_GRIDS = "pxd cannot give this model the positions of an image"


def count_layers(header: GgufHeader) -> int:
    """Return the number of decoder layers, without MTP layers."""
    num_mtp_layers = read_metadata_value(header, ".nextn_predict_layers", int, 0)
    count: int = read_metadata_value(header, ".block_count", int, 0) - num_mtp_layers
    if num_mtp_layers < 0 or not 0 < count <= MAX_LAYERS:
        raise ModelError(f"the GGUF file is damaged: it claims {count} layers")
    return count


def keep_own_tensors(header: GgufHeader, layers: range) -> GgufHeader:
    """Drop the tensors of other stages. This must agree with `ModelFiles.tensors_for`."""
    last_layer = count_layers(header) - 1

    def is_own(name: str) -> bool:
        if (layer := parse_layer_index(name.encode())) is not None:
            return min(layer, last_layer) in layers  # An MTP head follows the last layer.
        if name == EMBEDDING:  # A first stage looks up its tokens in the file.
            return last_layer in layers and LM_HEAD not in header.tensors
        if tensor_names.EMBEDDING.search(name):
            return 0 in layers
        return last_layer in layers or not tensor_names.LM_HEAD.search(name)

    return header._replace(tensors={k: v for k, v in header.tensors.items() if is_own(k)})


def takes_image_grids(header: GgufHeader) -> bool:
    """Whether text may enter as embeddings, as only those can have an image's positions."""
    # llama.cpp needs token ids to look up n-grams, and to undo a Hadamard rotation.
    return LAZY_TABLE not in header.tensors and "prism.hadamard.version" not in header.metadata


def with_image_grids(header: GgufHeader) -> GgufHeader:
    """Expect the four M-RoPE positions as (token index, y, x, time). llama.cpp addresses KV by the
    first position, and all tokens of an image share their time."""
    if not takes_image_grids(header):
        raise ModelError(NO_IMAGE_GRIDS)
    order = {f"{header.architecture}.rope.section_order": encode_value(STRING, "zyxt")}
    return header._replace(metadata=Metadata({**header.metadata.encoded, **order}))
