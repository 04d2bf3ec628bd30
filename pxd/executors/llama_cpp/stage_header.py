"""Makes the header of a stage: a smaller GGUF file, whose layers are numbered from 0.

llama.cpp derives some settings from a layer's index or from the number of layers, and a stage's
header spells them out. These rules only make more splits work: where one is missing or wrong,
`split_proof.py` rejects the stage. Bad metadata raises `ModelError`.

A *setting* is a metadata key without the architecture's prefix. A *block* is GGUF's `blk.N`: a
decoder layer, or the multi-token prediction (MTP) head after the last one. A *placeholder* is a
tensor of zeros that stands in for one that llama.cpp demands but the stage does not use.
"""

import re

from pxd.models.formats.errors import ModelError
from pxd.models.formats.gguf import (
    BOOL,
    STRING,
    TYPES,
    UINT32,
    GgufHeader,
    GgufTensor,
    Metadata,
    encode_value,
)
from pxd.planning.cost import tensors as tensor_names

EMBEDDING = "token_embd.weight"
LM_HEAD = "output.weight"
MAX_LAYERS = 512

_LAYER = re.compile(r"blk\.(\d{1,9})\.(.*)")
_TENSOR_NAMES_KEY = "general.tensor_extra.name"  # of those with a precision of their own
_WINDOW_PATTERN_KEY = "attention.sliding_window_pattern"
_INDEXER_TYPES_KEY = "attention.indexer.types"
_RECURRENT_LAYERS_KEY = "attention.recurrent_layers"
_DEFAULT_ATTENTION_INTERVALS = {
    "minimax-01": 8,
    "qwen35": 4,
    "qwen35moe": 4,
    "qwen3next": 4,
    "qwen4exp": 4,
}
_NGRAM_LAYERS_KEY = "ple.layers"
_LEADING_LAYER_COUNT_KEYS = ("leading_dense_block_count", "hash_layer_count", "n_deepstack_layers")
"""Settings that say how many of the first layers are of some kind."""
_NON_LAYER_ARRAY_KEYS = ("ple.", "rope.dimension_sections")
"""Settings that are not per layer, even if they are as long as a shallow model."""
_F32 = 0
_F16 = 1
_SMALLEST_TYPES = (41, 42, 2)  # Q1_0, Q2_0, Q4_0


def count_layers(header: GgufHeader) -> int:
    """Return the number of decoder layers, without MTP layers."""
    count = _read_count(header, "block_count") - _read_count(header, "nextn_predict_layers")
    if not 0 < count <= MAX_LAYERS:
        raise ModelError(f"the GGUF file is damaged: it claims {count} layers")
    return count


def stage_header(
    header: GgufHeader,
    start: int,
    end: int,
    *,
    reads_tokens: bool = False,
    grids: bool = False,
    mtp: bool = False,
) -> GgufHeader:
    """Return the file of layers [start, end).

    A stage that neither reads tokens nor is the last gets a vocabulary of one token, as llama.cpp
    keeps logits for every row.

    Args:
        reads_tokens: Keep the vocabulary and the embeddings, for a first stage.
        grids: Expect the four M-RoPE positions as (token index, y, x, time), the order "zyxt",
            rather than the usual (time, y, x, unused), "tyxz". Images need this: llama.cpp
            addresses KV by the first position, and all tokens of an image share their time.
        mtp: Add the file's MTP head, which is the block after the last layer.
    """
    is_last = end == count_layers(header)
    blocks = range(start, end + 1 if mtp else end)
    vocab_size = _vocab_size(header) if is_last or reads_tokens else 1

    settings = _slice_layer_settings(header, blocks)
    settings.update(_derive_implied_settings(header, range(start, end)))
    settings.update(_derive_recurrent_layers(header, blocks))
    settings["block_count"] = encode_value(UINT32, len(blocks))
    settings["nextn_predict_layers"] = encode_value(UINT32, 1 if mtp else 0)
    settings["vocab_size"] = encode_value(UINT32, vocab_size)
    # Which M-RoPE position is which axis. llama.cpp ignores the file's order for token ids but not
    # for embeddings, so always set it.
    settings["rope.section_order"] = encode_value(STRING, "zyxt" if grids else "tyxz")
    encoded = {
        key: value
        for key, value in header.metadata.encoded.items()
        if not key.startswith(("tokenizer.", "split."))
    }
    encoded["tokenizer.ggml.model"] = encode_value(STRING, "none")
    encoded |= {f"{header.architecture}.{name}": value for name, value in settings.items()}
    if header.metadata.array_length(_TENSOR_NAMES_KEY):
        names = [_renumber_tensor(str(name), blocks) for name in header.metadata[_TENSOR_NAMES_KEY]]
        encoded[_TENSOR_NAMES_KEY] = encode_value(STRING, names)

    tensors = _select_tensors(
        header, blocks, vocab_size, is_last=is_last, reads_tokens=reads_tokens
    )
    return _drop_unused_tensors(GgufHeader(Metadata(encoded), tensors))


def _select_tensors(
    header: GgufHeader, blocks: range, vocab_size: int, *, is_last: bool, reads_tokens: bool
) -> dict[str, GgufTensor]:
    """Return a stage's tensors by their new names, with placeholders for those it never reads."""
    tensors = {}
    is_lm_head_tied = is_last and LM_HEAD not in header.tensors
    for name, tensor in header.tensors.items():
        new_name = _renumber_tensor(name, blocks)
        if not new_name:
            continue  # It is in another stage.
        # This must agree with `ModelFiles.tensors_for`, since a machine has only those tensors.
        if _LAYER.fullmatch(name):
            is_needed = True
        elif tensor_names.EMBEDDING.search(name):
            is_needed = reads_tokens or (is_lm_head_tied and name == EMBEDDING)
        else:
            is_needed = is_last or not tensor_names.LM_HEAD.search(name)
        tensors[new_name] = tensor if is_needed else _make_placeholder(header, tensor, vocab_size)
    return tensors


def placeholder_bytes(stage: GgufHeader) -> int:
    """Return the size of the tensors that a stage has only because llama.cpp demands them."""
    return sum(tensor.nbytes for tensor in stage.tensors.values() if tensor.path is None)


def _renumber_tensor(name: str, blocks: range) -> str:
    """Return a tensor's name in the stage of `blocks`; empty if it is in another stage."""
    layer = _LAYER.fullmatch(name)
    if layer is None:
        return name
    index, suffix = layer.groups()
    return f"blk.{int(index) - blocks.start}.{suffix}" if int(index) in blocks else ""


def _make_placeholder(header: GgufHeader, tensor: GgufTensor, vocab_size: int) -> GgufTensor:
    """Return the smallest tensor of zeros that llama.cpp accepts in place of `tensor`."""
    shape = tensor.shape
    if shape[-1] == _vocab_size(header):
        shape = (*shape[:-1], vocab_size)
    if len(shape) == 1 or shape[-1] == 1:
        return GgufTensor(shape, _F32)
    for ggml_type in _SMALLEST_TYPES:
        # A row must be a whole number of the type's quantization blocks.
        block_size = TYPES[ggml_type].block_values
        if shape[0] % block_size == 0:
            return GgufTensor(shape, ggml_type)
    return GgufTensor(shape, _F16)


def _drop_unused_tensors(stage: GgufHeader) -> GgufHeader:
    """Drop shared tensors that none of the stage's layers uses, which llama.cpp would refuse."""
    tensors = dict(stage.tensors)
    windows = stage.setting(_WINDOW_PATTERN_KEY)
    if stage.architecture == "gemma4" and isinstance(windows, list) and all(windows):
        tensors.pop("rope_freqs.weight", None)
    if stage.setting(_NGRAM_LAYERS_KEY) == []:
        tensors.pop("per_layer_token_embd.weight", None)
        tensors.pop("per_layer_token_embd.scale", None)
    return stage._replace(tensors=tensors)


def _slice_layer_settings(header: GgufHeader, blocks: range) -> dict[str, bytes]:
    """Return the settings that are about certain layers, narrowed to `blocks` and encoded."""
    metadata = header.metadata
    prefix = f"{header.architecture}."
    num_layers = count_layers(header)
    settings = {}
    for key in metadata:
        if not key.startswith(prefix):
            continue
        name = key.removeprefix(prefix)
        length = metadata.array_length(key) or 0
        if name in _LEADING_LAYER_COUNT_KEYS:
            # Of 3 leading layers, blocks [2, 6) have 1, and blocks [4, 6) have none.
            count = min(_read_count(header, name), blocks.stop) - blocks.start
            settings[name] = encode_value(UINT32, max(0, count))
        elif name == _NGRAM_LAYERS_KEY and length:
            layers = [blocks.index(layer) for layer in metadata[key] if layer in blocks]
            settings[name] = encode_value(UINT32, layers)
        elif num_layers <= length <= MAX_LAYERS and not name.startswith(_NON_LAYER_ARRAY_KEYS):
            # An array of this length is taken to have one entry per layer.
            values = metadata[key][blocks.start : blocks.stop]
            settings[name] = encode_value(metadata.item_type(key), values)
    return settings


def _derive_implied_settings(header: GgufHeader, layers: range) -> dict[str, bytes]:
    """Return settings that the file leaves to llama.cpp, as `src/models/` derives them, encoded."""
    settings = {}
    match header.architecture:
        case "gemma3" if header.setting(_WINDOW_PATTERN_KEY) is None:
            # Five sliding-window layers, then one with full attention.
            settings[_WINDOW_PATTERN_KEY] = encode_value(BOOL, [layer % 6 < 5 for layer in layers])
        case "gpt-oss" if header.setting(_WINDOW_PATTERN_KEY) is None:
            settings[_WINDOW_PATTERN_KEY] = encode_value(BOOL, [layer % 2 == 0 for layer in layers])
        case "glm-dsa" if header.setting(_INDEXER_TYPES_KEY) is None:
            if _read_count(header, "context_length") >= 1 << 20:  # GLM-5.2
                has_indexer = [layer < 2 or layer % 4 == 2 for layer in layers]
                settings[_INDEXER_TYPES_KEY] = encode_value(BOOL, has_indexer)
        case "deepseek2" | "mistral4":
            if "blk.0.attn_q_a.weight" not in header.tensors:
                settings["attention.q_lora_rank"] = encode_value(UINT32, 0)
            is_glm_flash = count_layers(header) in (47, 48) and _vocab_size(header) == 154_880
            if is_glm_flash and not _read_count(header, "expert_gating_func"):
                settings["expert_gating_func"] = encode_value(UINT32, 2)  # sigmoid
    return settings


def _derive_recurrent_layers(header: GgufHeader, blocks: range) -> dict[str, bytes]:
    """Spell out which blocks are recurrent, if the file leaves that to their numbers."""
    interval = _read_count(header, "full_attention_interval")
    interval = interval or _DEFAULT_ATTENTION_INTERVALS.get(header.architecture, 0)
    if not interval or header.setting(_RECURRENT_LAYERS_KEY) is not None:
        return {}
    num_layers = count_layers(header)  # An MTP head has attention.
    is_recurrent = [block < num_layers and (block + 1) % interval != 0 for block in blocks]
    return {_RECURRENT_LAYERS_KEY: encode_value(BOOL, is_recurrent)}


def _vocab_size(header: GgufHeader) -> int:
    tensor = header.tensors.get(EMBEDDING)
    if tensor is None or len(tensor.shape) != 2 or max(tensor.shape) >= 1 << 31:
        raise ModelError(f"the GGUF file is damaged: {EMBEDDING} is missing or has an odd shape")
    return tensor.shape[1]


def _read_count(header: GgufHeader, name: str) -> int:
    """Return a setting that is a count; 0 if it is missing."""
    value = header.setting(name, 0)
    if not isinstance(value, int) or not 0 <= value < 1 << 32:
        raise ModelError(f"the GGUF file is damaged: {name} is not a count")
    return value
