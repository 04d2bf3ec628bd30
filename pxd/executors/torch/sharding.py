"""Divides a model's layers among the ranks of a group, by transformers' `base_model_tp_plan`.

A rank's model is the whole one with narrower weights, as in transformers' own tensor parallelism.
The configuration stays as it is. Each part of a layer, such as its attention or its MLP, is either
divided or replicated. Parts whose outputs the plan gathers are replicated: that would take more
exchanges than two a layer, and divide no KV. `lm_head` is divided by rows of the vocabulary.
"""

import math
from collections.abc import Iterator
from fnmatch import fnmatchcase
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import nn
from transformers import Qwen3Config

from pxd.executors.protocol import ModelRefused
from pxd.executors.torch.split import find_layers
from pxd.wire import MAX_RANKS, Shard

MAX_UNITS = 24
"""If no heads are divided. Two, three and four ranks then get equal shares."""
MIN_ALIGNMENT = 8
"""Columns that the kernels for CPUs take at a time."""
TILE = 64
"""Columns that a GPU's matrix products take at a time."""
VOCAB_ALIGNMENT = 128
"""Whole tiles of every kernel."""

_AXES = {"colwise": -2, "packed_colwise": -2, "rowwise": -1}
_WHOLE_STYLES = ("replicated_with_grad_allreduce", "mla_kv_a_proj", "moe_tp_experts")
_ROUTERS = ("gate", "shared_expert_gate")
_BORROWED_PLANS = {"qwen3_vl_text": Qwen3Config.base_model_tp_plan}
"""For models that have no plan, but the layers of one that has."""


class Cut(NamedTuple):
    """A rank's part of a tensor: [begin, end) along `axis`, in each of `parts` fused tensors that
    are `size` long there."""

    axis: int
    size: int
    begin: int
    end: int
    parts: int = 1

    @property
    def spans(self) -> list[slice]:
        starts = range(0, self.parts * self.size, self.size)
        return [slice(start + self.begin, start + self.end) for start in starts]

    def shape(self, whole: list[int]) -> list[int]:
        narrow = [*whole]
        narrow[self.axis] = self.parts * (self.end - self.begin)
        return narrow


class ShardLayout(NamedTuple):
    """What one rank holds, by the names in the model."""

    rank: int
    cuts: dict[str, Cut]
    zeroed: frozenset[str]
    """Biases that only rank 0 adds."""
    summed: tuple[str, ...]
    """The modules whose outputs are partial sums."""
    vocab: tuple[slice, ...]
    """The tokens whose logits each rank computes."""

    def narrow(self, model: Any) -> None:
        """Give the weights of a model that is not loaded yet their shapes on this rank. Its logits
        keep their shape, with zeros for the other ranks' tokens."""
        own_tokens = self.vocab[self.rank]
        padding = own_tokens.start, self.vocab[-1].stop - own_tokens.stop
        model.lm_head.register_forward_hook(lambda _module, _args, logits: F.pad(logits, padding))
        for name, cut in self.cuts.items():
            path, _, own = name.rpartition(".")
            module = model.get_submodule(path)
            whole = getattr(module, own)
            narrow = torch.empty(cut.shape([*whole.shape]), dtype=whole.dtype, device="meta")
            setattr(module, own, nn.Parameter(narrow, whole.requires_grad))
            if isinstance(module, nn.Linear):
                module.out_features, module.in_features = module.weight.shape


class _Block(NamedTuple):
    """Projections in one module that are divided together, into up to `pieces` equal pieces."""

    path: str
    weights: dict[str, tuple[str, nn.Parameter]]  # by name: its style, and the weight
    pieces: int
    is_attention: bool
    output: str  # the module that returns its partial sum


class ShardingPlan:
    """How a model can be divided. It depends only on the configuration, so all ranks agree."""

    def __init__(self, skeleton: Any, num_layers: int) -> None:
        """Raises `ModelRefused`, with a reason for people."""
        kind = (text := skeleton.config.get_text_config()).model_type
        self._styles: dict[str, str] = text.base_model_tp_plan or _BORROWED_PLANS.get(kind) or {}
        if not self._styles:
            raise ModelRefused(f"transformers has no plan to shard {kind.removesuffix('_text')}")
        if type(getattr(skeleton, "lm_head", None)) is not nn.Linear:
            raise ModelRefused("its output projection cannot be sharded")
        self._model = skeleton
        self.prefix, layers = find_layers(skeleton, num_layers)
        blocks = [
            block
            for number, layer in enumerate(layers)
            for name, module in layer.named_modules()
            if (block := self._block(f"{number}.{name}".rstrip("."), module))
        ]
        heads = math.gcd(*(block.pieces for block in blocks if block.is_attention))
        self._blocks = [b for b in blocks if (heads if b.is_attention else b.pieces) > 1]
        limit = min((block.pieces for block in self._blocks), default=0)
        fitting = (
            n for n in range(limit, 1, -1) if (heads % n == 0 if heads > 1 else n <= MAX_UNITS)
        )
        self.units = next(fitting, 0)
        if not self.units:
            raise ModelRefused(
                f"transformers' plan for {kind.removesuffix('_text')} divides neither this "
                "model's attention nor its MLPs"
            )

    def layout(self, shard: Shard) -> ShardLayout:
        """Raises `ModelRefused` if the shares do not add up to `units`."""
        if sum(shard.shares) != self.units:
            raise ModelRefused(f"shares of {sum(shard.shares)} units, but it has {self.units}")
        bounds = [0, *accumulate(shard.shares)]
        low, high = bounds[shard.rank : shard.rank + 2]
        vocab, zeroed = self._vocab(bounds), set()
        rows = Cut(-2, vocab[-1].stop, vocab[shard.rank].start, vocab[shard.rank].stop)
        cuts = {"lm_head.weight": rows}
        if self._model.lm_head.bias is not None:
            cuts["lm_head.bias"] = rows._replace(axis=-1)
        for block in self._blocks:
            first, last = (
                (2 * block.pieces * n + self.units) // (2 * self.units) for n in (low, high)
            )
            for name, (style, weight) in block.weights.items():
                axis, parts = _AXES[style], 2 if style == "packed_colwise" else 1
                size = weight.shape[axis] // parts
                each = size // block.pieces
                cuts[name] = Cut(axis, size, first * each, last * each, parts)
                bias = name.removesuffix("weight") + ("bias" if weight.ndim == 2 else "_bias")
                path, _, own = bias.rpartition(".")
                if getattr(self._model.get_submodule(path), own, None) is None:
                    continue
                if style != "rowwise":
                    cuts[bias] = cuts[name]._replace(axis=-1)
                elif shard.rank:
                    zeroed.add(bias)
        return ShardLayout(shard.rank, cuts, frozenset(zeroed), self._summed(), vocab)

    def _vocab(self, bounds: list[int]) -> tuple[slice, ...]:
        size = self._model.lm_head.out_features
        step = VOCAB_ALIGNMENT if size >= VOCAB_ALIGNMENT * self.units else 1
        starts = [size * bound // self.units // step * step for bound in bounds[:-1]]
        return tuple(slice(*pair) for pair in pairwise([*starts, size]))

    def _block(self, path: str, module: Any) -> _Block | None:
        """The projections that `module`, at `path` in the list of layers, holds itself, if the plan
        divides them and needs nothing but a sum of the last one's outputs."""
        full = f"{self.prefix}.{path}"
        own = dict(module.named_parameters(recurse=False))
        members = {name: self._style(f"{path}.{name}") for name in (*own, *module._modules)}
        weights = {}
        for name, style in members.items():
            if style not in _AXES:
                continue
            if name in own and own[name].ndim == 3 and _has_plain_experts(module):
                weights[f"{full}.{name}"] = style, own[name]
            elif type(part := getattr(module, name)) is nn.Linear and style != "packed_colwise":
                weights[f"{full}.{name}.weight"] = style, part.weight
            elif part is not None:
                return None
        last = [name for name, (style, _) in weights.items() if style == "rowwise"]
        known = {*members.values()} <= {"", *_AXES, *_WHOLE_STYLES}
        if not known or len(last) != 1 or len(weights) < 2:
            return None
        width = weights[last[0]][1].shape[-1]
        if is_attention := hasattr(module, "num_key_value_groups"):
            head = getattr(module, "v_head_dim", None) or module.head_dim
            kv_heads = width // head // module.num_key_value_groups
            pieces = math.gcd(kv_heads, width // math.gcd(width, MIN_ALIGNMENT))
        else:
            pieces = width // _alignment(width)
        for style, weight in weights.values():
            size = weight.shape[_AXES[style]] // (2 if style == "packed_colwise" else 1)
            # An MLP's projection of another size has several fused, in an order that nobody says.
            if size % pieces if is_attention else size != width:
                return None
        output = last[0].rpartition(".")[0]
        return _Block(full, weights, pieces, is_attention, output)

    def _style(self, path: str) -> str:
        styles = self._styles.items()
        return next((style for name, style in styles if fnmatchcase(f"layers.{path}", name)), "")

    def _summed(self) -> tuple[str, ...]:
        """Routed and shared experts need one sum together, if only routers are beside them."""
        outputs = {block.path: block.output for block in self._blocks}
        for block in self._blocks:
            parent = block.path.rpartition(".")[0]
            if block.output == block.path and parent.rpartition(".")[0] != self.prefix:
                parts = [
                    f"{parent}.{name}" for name in _weighted(self._model.get_submodule(parent))
                ]
                if len(parts) > 1 and all(part in outputs for part in parts):
                    outputs |= dict.fromkeys(parts, parent)
        return tuple(dict.fromkeys(outputs.values()))


def _weighted(module: nn.Module) -> Iterator[str]:
    """The names of the module's members that have weights, but for routers."""
    names = {name.partition(".")[0] for name, _ in module.named_parameters()}
    return (name for name in names if name not in _ROUTERS)


def _has_plain_experts(module: Any) -> bool:
    """Whether experts are ``(experts, out, in)``, gate before up, and only add up their outputs."""
    return (
        hasattr(module, "has_gate")
        and module.is_concatenated
        and not (module.is_transposed or getattr(module, "has_post_expert_norm", False))
    )


def _alignment(width: int) -> int:
    """Where an MLP may be cut."""
    is_tiled = width % TILE == 0 and width >= MAX_RANKS * TILE
    return TILE if is_tiled else math.gcd(width, MIN_ALIGNMENT)
