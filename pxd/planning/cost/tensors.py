"""Sums a checkpoint's tensors by their names: the bytes and parameters of each part."""

import math
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import msgspec

from pxd.planning.cost.fields import ConfigFields
from pxd.planning.cost.formats import QuantizationScheme
from pxd.planning.cost.weights import LayerWeights, check_size_limits, with_weights
from pxd.planning.model import ModelCost
from pxd.units import cdiv

_LAYER = re.compile(r"(?P<prefix>(?:[\w-]+\.)*?)(?P<layer>\d{1,5})\.")
IGNORED = re.compile(r"(^|[._])(vision|visual|audio|multi_modal|mm_projector|connector|image|mtp)")
"""What is no part of the language model."""
VISION = re.compile(
    r"(^|\.)(visual|vision_tower|vision_model|connector|multi_modal_projector|embed_vision)\."
)
"""The vision encoder and its projector, by transformers' and mlx-vlm's names."""
EMBEDDING = re.compile(
    r"(^|\.)(embed_tokens|wte|tok_embeddings|word_embeddings|embeddings?|embed_in|embed)\."
    r"|^(per_layer_)?token_embd\."
)
LM_HEAD = re.compile(r"(^|\.)(lm_head|output|embed_out|head|ff_out)\.")
_EXPERTS = re.compile(r"\.(experts|switch_mlp|switch_glu)\.")
_SCALES = re.compile(r"[._](scales?|scale_inv|scale_2|biases|qzeros|zero_point|g_idx|shape)$")
"""What a quantization stores beside the weights."""


class StoredTensor(NamedTuple):
    """A tensor as a safetensors header has it, and its `size` in bytes once it is loaded."""

    dtype: str
    shape: tuple[int, ...]
    size: int


class TensorSizes(msgspec.Struct, frozen=True):
    """The bytes of a model's parts. `lm_head` includes the embedding if the two are tied."""

    layers: tuple[int, ...]
    embedding: int
    lm_head: int
    tied: bool


def sum_tensor_sizes(tensors: Mapping[str, int], layers: int) -> TensorSizes:
    """Sum tensor sizes into layers, embedding and `lm_head`, leaving out vision and audio towers.

    If the names do not number all `layers`, each layer gets an equal share.
    """
    prefix, _ = find_layers(tensors, layers)
    layer_bytes = [0] * layers
    embedding = other = 0
    # The embedding counts as tied until a tensor of `lm_head` turns up.
    tied = True
    for name, size in tensors.items():
        number = layer_number(name, prefix)
        if number is not None:
            if number < layers:  # Later ones are draft layers, which are not loaded.
                layer_bytes[number] += size
            continue
        if VISION.search(name) or (IGNORED.search(name) and not EMBEDDING.search(name)):
            continue
        if LM_HEAD.search(name) and not IGNORED.search(name):
            tied = False
        if EMBEDDING.search(name):
            embedding += size
        else:
            other += size
    if prefix is None:
        layer_bytes = [cdiv(other, layers)] * layers
        other = 0
    # Whatever else lies outside the layers, such as the final norm, counts with `lm_head`.
    lm_head = other + (embedding if tied else 0)
    return TensorSizes(tuple(layer_bytes), embedding, lm_head, tied)


def refine_with_tensors(
    estimate: ModelCost, config: Mapping[str, Any], tensors: Mapping[str, StoredTensor]
) -> ModelCost:
    """Replace the weights and FLOPs that were estimated from `config` by those of all the model's
    tensors. Raises ValueError."""
    formats = QuantizationScheme(ConfigFields(config))
    prefix, _ = find_layers(tensors, estimate.layers)
    layers = [LayerWeights() for _ in range(estimate.layers)]
    for name, tensor in tensors.items():
        number = layer_number(name, prefix)
        if number is None or number >= estimate.layers:
            continue
        layer = layers[number]
        parameters = count_parameters(name, tensor, formats)
        layer.size += tensor.size
        layer.parameters += parameters
        if tensor.size < 2 * parameters:  # Fewer than 16 bits per weight.
            layer.quantized += parameters
        if _EXPERTS.search(name):
            layer.expert_size += tensor.size
            layer.expert_parameters += parameters
    sizes = sum_tensor_sizes(
        {name: tensor.size for name, tensor in tensors.items()}, estimate.layers
    )
    cost = msgspec.structs.replace(
        estimate if prefix is None else with_weights(estimate, layers, formats),
        layer_bytes=sizes.layers,
        embedding_bytes=sizes.embedding,
        lm_head_bytes=sizes.lm_head,
        tied=sizes.tied,
    )
    return check_size_limits(cost)


def count_parameters(name: str, tensor: StoredTensor, formats: QuantizationScheme) -> int:
    """Return how many weights a tensor holds. Integers may each pack several. Raises ValueError."""
    if _SCALES.search(name):
        return 0
    if tensor.dtype[:1] in ("U", "I"):
        return int(8 * tensor.size / formats.bits_of(name.rpartition(".")[0]))
    return math.prod(tensor.shape)


def find_layers(tensors: Iterable[str], layers: int | None) -> tuple[str | None, int | None]:
    """Return the prefix before the layer number in tensor names, and the number of layers.

    Vision towers, audio towers and draft layers have prefixes of their own. So among the prefixes
    that number all layers, the one with the most tensors wins. What the names do not reveal is
    None.
    """
    numbers: defaultdict[str, set[int]] = defaultdict(set)
    counts: Counter[str] = Counter()
    for name in tensors:
        match = _LAYER.match(name)
        if match and not IGNORED.search(name):
            numbers[match["prefix"]].add(int(match["layer"]))
            counts[match["prefix"]] += 1
    complete = [
        prefix
        for prefix, seen in numbers.items()
        if all(number in seen for number in range(max(seen) + 1 if layers is None else layers))
    ]
    prefix = max(complete, key=lambda prefix: (counts[prefix], prefix), default=None)
    if layers is None and prefix is not None:
        layers = max(numbers[prefix]) + 1
    return prefix, layers


def layer_number(tensor: str, prefix: str | None) -> int | None:
    """Return the number behind `prefix` in a tensor's name; None for tensors outside the layers."""
    if prefix is None or not tensor.startswith(prefix):
        return None
    number = tensor[len(prefix) :].partition(".")[0]
    return int(number) if number.isdecimal() else None
