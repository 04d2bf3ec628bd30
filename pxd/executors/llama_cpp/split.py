"""Makes the header of a stage: a smaller GGUF file, whose layers are numbered from 0.

llama.cpp derives some settings from a layer's index or from the number of layers. A stage's header
spells them out, and where it cannot, the cuts are limited. All this follows `src/models/` of the
pinned llama.cpp: read it again when the pin changes. Bad metadata raises `ModelError`.
"""

import math
import re
from typing import Any

from pxd.weights.errors import ModelError
from pxd.weights.gguf import (
    BOOL,
    INT32,
    STRING,
    TYPES,
    UINT32,
    GgufHeader,
    GgufTensor,
    Metadata,
    encode_value,
)

EMBEDDING, LM_HEAD = "token_embd.weight", "output.weight"
MAX_LAYERS = 512

_QWEN_HYBRIDS = ("qwen3next", "qwen35", "qwen35moe")
_NEMOTRON_HYBRIDS = ("nemotron_h", "nemotron_h_moe")
_DEEPSEEK = ("deepseek2", "mistral4")
_WINDOW_PERIODS = {"gpt-oss": 2, "gemma3": 6, "gemma4": 6}
ARCHITECTURES = frozenset((
    "llama", "mistral3", "phi3", "smollm3", "qwen2", "qwen2moe", "qwen2vl", "qwen3", "qwen3moe",
    "qwen3vl", "qwen3vlmoe", "deepseek32", "kimi-linear", "glm4moe", "glm-dsa", "minimax-m2",
    "minimax-m3", "nemotron", *_QWEN_HYBRIDS, *_NEMOTRON_HYBRIDS, *_DEEPSEEK, *_WINDOW_PERIODS,
))  # fmt: skip
"""Those that a test shows to be exact."""

_WINDOWS, _RECURRENT = "attention.sliding_window_pattern", "attention.recurrent_layers"
_INDEXERS, _DENSE = "attention.indexer.types", "leading_dense_block_count"
_KV_HEADS, _FFN = "attention.head_count_kv", "feed_forward_length"
_SIZES = ("attention.head_count", _KV_HEADS, _FFN, f"expert_{_FFN}", "expert_used_count")
_UNEVEN_SIZES = {
    "gemma4": _SIZES[:3],
    "kimi-linear": (_KV_HEADS,),
    **dict.fromkeys(_NEMOTRON_HYBRIDS, _SIZES[1:]),
}
"""The sizes that llama.cpp reads for each layer. Of the others it takes the first layer's."""
_LITE_DEPTHS = (26, 27)
"""llama.cpp takes a `deepseek2` of so many layers for V2-Lite, whose queries are not compressed."""

_LAYER = re.compile(r"blk\.(\d{1,9})\.(.*)")
_OTHER_TENSORS = re.compile(r"(token_embd|rope_\w+)\.weight|output(_norm)?\.\w+")
_TENSOR_NAMES = "general.tensor_extra.name"  # of those with a precision of their own


def count_layers(header: GgufHeader) -> int:
    """The decoder layers, without MTP layers."""
    count = _number(header, "block_count") - _number(header, "nextn_predict_layers")
    if not 0 < count <= MAX_LAYERS:
        raise ModelError(f"the GGUF file is damaged: it claims {count} layers")
    return count


def find_splits(header: GgufHeader) -> tuple[tuple[int, ...], str]:
    """The layers before which the model may be cut and, if there are none, why. The layers between
    any two of these cuts are a stage that computes the same bits as in the whole file."""
    if reason := why_whole(header):
        return (), reason
    count, kinds = count_layers(header), _needed_layers(header)
    min_layers = 2 if header.architecture == "gemma4" else 1

    def loads(start: int, end: int) -> bool:
        return end - start >= min_layers and all(any(kind[start:end]) for kind in kinds)

    cuts = [0]
    for cut in _possible_cuts(header):
        if loads(cuts[-1], cut) and loads(cut, count):
            cuts.append(cut)
    return tuple(cuts[1:]), "" if cuts[1:] else "it has too few layers"


def embedding_scale(header: GgufHeader) -> float:
    """What llama.cpp multiplies the embeddings of tokens by, but not those that it is given."""
    scaled = header.architecture in ("gemma3", "gemma4")
    return math.sqrt(_number(header, "embedding_length")) if scaled else 1.0


def output_name(stage: GgufHeader) -> bytes:
    """The tensor in llama.cpp's graph that has the hidden states after a stage's last layer."""
    name = "nemotron_h_block_out" if stage.architecture in _NEMOTRON_HYBRIDS else "l_out"
    return f"{name}-{count_layers(stage) - 1}".encode()


def stage_header(
    header: GgufHeader, start: int, end: int, *, grids: bool = False, mtp: bool = False
) -> GgufHeader:
    """The file of layers [start, end), which takes embeddings, also if it is the first stage.

    Only the last stage has the vocabulary: llama.cpp would keep logits for every row of the others.
    With `mtp`, it also has the file's MTP head, which is the block after the last layer.

    llama.cpp addresses KV by the first of a token's four M-RoPE positions, the time, which all
    tokens of an image share. With `grids`, it rotates by the fourth instead, so that the first can
    be the token's index.
    """
    last, blocks = end == count_layers(header), range(start, end + mtp)
    width, vocab_size = _embedding_shape(header)

    def rename(name: str) -> str:
        if not (layer := _LAYER.fullmatch(name)):
            return name
        return f"blk.{int(layer[1]) - start}.{layer[2]}" if int(layer[1]) in blocks else ""

    encoded = {
        key: value
        for key, value in header.metadata.encoded.items()
        if not key.startswith(("tokenizer.", "split."))
    }
    encoded["tokenizer.ggml.model"] = encode_value(STRING, "none")
    if header.metadata.array_length(_TENSOR_NAMES):
        names = [rename(str(name)) for name in header.metadata[_TENSOR_NAMES]]
        encoded[_TENSOR_NAMES] = encode_value(STRING, names)
    settings = _stage_settings(header, start, end, mtp=mtp)
    settings["vocab_size"] = UINT32, vocab_size if last else 1
    settings["rope.section_order"] = (
        STRING,
        "zyxt" if grids else "tyxz",
    )  # Tokens ignore the file's.
    for name, (kind, value) in settings.items():
        encoded[f"{header.architecture}.{name}"] = encode_value(kind, value)

    tensors = {new: tensor for name, tensor in header.tensors.items() if (new := rename(name))}
    if not last:
        for name in [name for name in tensors if name.startswith(("output", "token_embd"))]:
            shape = tensors[name].shape
            tensors[name] = GgufTensor(shape if "norm" in name else (*shape[:-1], 1), 0)
    elif LM_HEAD in tensors:  # the embeddings must exist, and are never read
        kind = next(kind for kind in (41, 42, 2, 1) if width % TYPES[kind][1] == 0)
        tensors[EMBEDDING] = GgufTensor((width, vocab_size), kind)
    if header.architecture == "gemma4" and all(settings[_WINDOWS][1]):
        tensors.pop("rope_freqs.weight", None)  # llama.cpp refuses a tensor that no layer uses
    return GgufHeader(Metadata(encoded), tensors)


def why_whole(header: GgufHeader) -> str:
    """Why no file from `stage_header` would be right; empty if they are."""
    arch = header.architecture
    if arch not in ARCHITECTURES:
        return f"no test has shown that stages of the architecture {arch[:100]!r} are exact"
    if arch == "gemma3" and count_layers(header) >= 62:
        return "llama.cpp derives the attention scale of Gemma 3 27B from its number of layers"
    if _number(header, "embedding_length_per_layer_input"):
        return "each of its layers has embeddings of its own"
    if _number(header, "attention.shared_kv_layers"):
        return "its layers share their KV cache"
    if "prism.hadamard.version" in header.metadata:
        return "its weights are stored with a Hadamard rotation"
    for name in header.tensors:
        if not _LAYER.fullmatch(name) and not _OTHER_TENSORS.fullmatch(name):
            return f"its tensor {name[:100]!r} belongs to no layer"
    for name in _SIZES:
        if name not in _UNEVEN_SIZES.get(arch, ()) and len(set(_per_layer(header, name))) > 1:
            return f"its layers differ in {name}"
    return ""


def _possible_cuts(header: GgufHeader) -> list[int]:
    arch, count = header.architecture, count_layers(header)
    # DeepStack adds more of an image's features after each of the first layers.
    cuts = list(range(_number(header, "n_deepstack_layers") + 1, count))
    if arch == "smollm3":  # every fourth layer has no RoPE
        return [cut for cut in cuts if cut % 4 == 0]
    if arch == "glm-dsa":  # a layer without an indexer uses the one before it
        indexers = _patterns(header)[_INDEXERS]
        return [cut for cut in cuts if indexers[cut]]
    if arch in _DEEPSEEK and _compresses_queries(header) and count > min(_LITE_DEPTHS):
        lite = (*_LITE_DEPTHS, 48) if _embedding_shape(header)[1] == 128256 else _LITE_DEPTHS
        return [cut for cut in cuts if cut % 4 == 0 and count - cut not in lite]
    return cuts


def _needed_layers(header: GgufHeader) -> list[list[bool]]:
    """Which layers are of each kind without which llama.cpp aborts."""
    arch, patterns = header.architecture, _patterns(header)
    kinds = list(patterns.values())
    if arch in _QWEN_HYBRIDS:
        kinds.append([not recurrent for recurrent in patterns[_RECURRENT]])
    if arch == "kimi-linear":
        heads = _per_layer(header, _KV_HEADS)
        kinds += [n > 0 for n in heads], [n == 0 for n in heads]
    if arch in _NEMOTRON_HYBRIDS:  # a layer is an MLP, attention or Mamba
        sizes = zip(_per_layer(header, _FFN), _per_layer(header, _KV_HEADS), strict=True)
        types = [0 if ffn else 1 if heads else 2 for ffn, heads in sizes]
        kinds += ([each == kind for each in types] for kind in set(types))
    return kinds


def _patterns(header: GgufHeader) -> dict[str, list[bool]]:
    """The settings that say of each layer whether it is of some kind, with llama.cpp's defaults."""
    arch, layers = header.architecture, range(count_layers(header))
    if arch in _WINDOW_PERIODS and _number(header, "attention.sliding_window"):
        name, period = _WINDOWS, header.setting(_WINDOWS, _WINDOW_PERIODS[arch])
        if type(period) is int:
            return {name: [period == 0 or (i + 1) % period > 0 for i in layers]}
        default = []
    elif arch in _QWEN_HYBRIDS:
        name, period = _RECURRENT, _number(header, "full_attention_interval") or 4
        default = [(i + 1) % period > 0 for i in layers]
    elif arch == "glm-dsa":
        name, shares = _INDEXERS, _number(header, "context_length") >= 1 << 20  # GLM-5.2
        default = [not shares or i < 2 or (i % 4 == 2 and i < 78) for i in layers]
    elif arch == "minimax-m3":
        name, default = _INDEXERS, [i >= _number(header, _DENSE) for i in layers]
    else:
        return {}
    return {
        name: default if header.setting(name) is None else [*map(bool, _per_layer(header, name))]
    }


def _stage_settings(
    header: GgufHeader, start: int, end: int, *, mtp: bool
) -> dict[str, tuple[int, Any]]:
    """The settings in which a stage differs from the whole file, with their types."""
    arch = header.architecture
    settings: dict[str, tuple[int, Any]] = {
        "block_count": (UINT32, end - start + mtp),
        "nextn_predict_layers": (UINT32, int(mtp)),
        _DENSE: (UINT32, max(0, min(_number(header, _DENSE), end) - start)),
    }
    for name in _SIZES:
        if isinstance(header.setting(name), list):
            values = _per_layer(header, name)[start:end]
            settings[name] = UINT32, values + values[-1:] * mtp
    for name, pattern in _patterns(header).items():
        settings[name] = BOOL, pattern[start:end] + [False] * (mtp and name == _RECURRENT)
    if start:
        settings["n_deepstack_layers"] = UINT32, 0
    if arch in _DEEPSEEK and not _compresses_queries(header):
        settings["attention.q_lora_rank"] = UINT32, 0
    if arch in _DEEPSEEK and not _number(header, "expert_gating_func"):
        glm_flash = count_layers(header) in (47, 48) and _embedding_shape(header)[1] == 154880
        settings["expert_gating_func"] = UINT32, 2 if glm_flash else 1  # sigmoid or softmax
    sections = header.setting("rope.dimension_sections")
    if arch == "glm4moe" and not (isinstance(sections, list) and all(sections[:2])):
        # It takes embeddings only with M-RoPE, which is plain RoPE if all axes have one position.
        settings["rope.dimension_sections"] = INT32, [1, 1, 0, 0]
    return settings


def _compresses_queries(header: GgufHeader) -> bool:
    return "blk.0.attn_q_a.weight" in header.tensors


def _embedding_shape(header: GgufHeader) -> tuple[int, ...]:
    """The hidden size and the size of the vocabulary."""
    tensor = header.tensors.get(EMBEDDING)
    if tensor is None or len(tensor.shape) != 2 or max(tensor.shape) >> 31:
        raise ModelError(f"the GGUF file is damaged: {EMBEDDING} is missing or has an odd shape")
    return tensor.shape


def _number(header: GgufHeader, name: str) -> int:
    """A setting that is a count; 0 if it is missing."""
    return _count(name, header.setting(name, 0))


def _per_layer(header: GgufHeader, name: str) -> list[int]:
    """A setting that has one count for all layers, or one for each."""
    value, count = header.setting(name, 0), count_layers(header)
    values = value[:count] if isinstance(value, list) else [value] * count
    if len(values) < count:
        raise ModelError(f"the GGUF file is damaged: {name} has fewer values than there are layers")
    return [_count(name, each) for each in values]


def _count(name: str, value: object) -> int:
    if not isinstance(value, int) or not 0 <= value < 1 << 32:
        raise ModelError(f"the GGUF file is damaged: {name} is not a count")
    return value
