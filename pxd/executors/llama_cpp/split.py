"""Makes the header of a stage: a smaller GGUF file, whose layers are numbered from 0."""

import re

from pxd.weights.gguf import (
    STRING,
    UINT32,
    GgufHeader,
    GgufTensor,
    Metadata,
    encode_value,
)

EMBEDDING, LM_HEAD = "token_embd.weight", "output.weight"
_LAYER = re.compile(r"blk\.(\d+)\.(.*)")


def count_layers(header: GgufHeader) -> int:
    """The decoder layers, without MTP layers."""
    return int(header.setting("block_count", 0) - header.setting("nextn_predict_layers", 0))


def find_splits(header: GgufHeader) -> tuple[tuple[int, ...], str]:
    """The layers before which the model may be cut and, if there are none, why."""
    if header.architecture not in ("llama", "qwen2", "qwen3", "qwen3moe"):
        return (), "no test has shown its stages to be exact"
    return tuple(range(1, count_layers(header))), ""


def embedding_scale(_header: GgufHeader) -> float:
    """What llama.cpp multiplies the embeddings of tokens by, but not embeddings that it is given."""
    return 1.0


def stage_header(header: GgufHeader, start: int, end: int) -> GgufHeader:
    """The file of layers [start, end), which takes embeddings, also if it is the first stage.

    Only the last stage has the vocabulary: llama.cpp would keep logits for every row of the others.
    """
    arch, last = header.architecture, end == count_layers(header)
    width, vocab_size = header.tensors[EMBEDDING].shape
    encoded = {
        key: value
        for key, value in header.metadata.encoded.items()
        if not key.startswith(("tokenizer.", "split."))
    }
    encoded["tokenizer.ggml.model"] = encode_value(STRING, "none")
    encoded[f"{arch}.vocab_size"] = encode_value(UINT32, vocab_size if last else 1)
    encoded[f"{arch}.block_count"] = encode_value(UINT32, end - start)
    tensors = {}
    for name, tensor in header.tensors.items():
        if layer := _LAYER.fullmatch(name):
            if start <= int(layer[1]) < end:
                tensors[f"blk.{int(layer[1]) - start}.{layer[2]}"] = tensor
        elif name in (EMBEDDING, LM_HEAD) and not last:
            tensors[name] = GgufTensor((width, 1), 0)
        elif name == EMBEDDING and LM_HEAD in header.tensors:
            tensors[name] = GgufTensor(tensor.shape, tensor.type if width % 128 else 41)
        else:
            tensors[name] = tensor
    return GgufHeader(Metadata(encoded), tensors)
