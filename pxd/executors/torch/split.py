"""Finds out by a dry run between which layers a model may be cut into stages.

Tensors on PyTorch's meta device have shapes and gradients but no data, so a model of any size
runs in a moment and without memory. The dry run replaces every layer's output with a fresh tensor
before the next layer sees it. If a layer's output has a gradient to anything but its own input,
that crosses a cut.

*Cut* i is the boundary before layer i; `splits` are the allowed cuts. The dry run also records what
each layer keeps of earlier tokens: KV, or *state* of a fixed size (recurrent layers and small
sliding windows). Both are keyed by layer number. A negative key stands for a layer's window or
sparse-attention indexer, and `layer_of` gives its layer.
"""

import inspect
import math
from typing import Any, NamedTuple, cast

import torch
from torch import nn
from torch.fx.experimental import _config as fx_config

from pxd.executors.checks.cached_results import run_once
from pxd.executors.protocol import ExecutorError
from pxd.executors.torch.attention import UncachedAttention, attention_backend
from pxd.executors.torch.recurrent import State, route_mixers
from pxd.executors.torch.sparse import extra_key, layer_of, route_indexers
from pxd.executors.torch.windows import RING, window_key
from pxd.models.describe import ModelFiles
from pxd.scheduler.blocks import MAX_STATE_WINDOW

DRY_RUN_TOKENS = 3
FEED_FORWARD = ("dummy", "mlp", "moe")
"""The `layer_types` that keep nothing of earlier tokens."""
_StateShapes = dict[int, dict[str, tuple[str, tuple[int, ...]]]]
"""A `State` with the dtype and shape of each tensor."""


class TorchSplitPlan(NamedTuple):
    """The result of a dry run."""

    layers: int
    hidden_shape: tuple[int, ...]  # of a token between layers, with all residual streams
    vocab_size: int
    splits: tuple[int, ...]  # layers before which the model may be cut
    shapes: dict[int, tuple[int, int, int]]  # by layer: kv_heads, key and value head_dim
    front: list[str]  # modules with weights that run before the last layer
    back: list[str]  # modules with weights that run after the last layer
    idle: list[str]  # modules with weights that never run
    tuples: int  # the length of the tuple that a layer returns; 0 if it returns a bare tensor
    states: State  # on the meta device
    per_layer_size: int  # the size of each layer's extra embedding, as in Gemma 4; else 0

    @property
    def hidden_size(self) -> int:
        """The largest `width` of any cut."""
        return self.width(min(self.splits, default=self.layers))

    def width(self, cut: int) -> int:
        """Count the values per token that cross a cut: hidden state and later per-layer inputs."""
        return math.prod(self.hidden_shape) + (self.layers - cut) * self.per_layer_size

    def kv_shapes(self, start: int, end: int) -> dict[int, tuple[int, int, int]]:
        """Return the `shapes` that layers [start, end) store, with those of their indexers."""
        return {key: shape for key, shape in self.shapes.items() if start <= layer_of(key) < end}

    def state_layout(self, start: int, end: int, dtype: torch.dtype) -> State:
        """Return a request's state in layers [start, end) of a model in `dtype`, on the meta
        device."""
        return {
            layer: {
                # The dry run computes in bfloat16.
                name: dry.detach().to(dtype if dry.dtype == torch.bfloat16 else dry.dtype)
                for name, dry in tensors.items()
            }
            for layer, tensors in self.states.items()
            if start <= layer_of(layer) < end
        }


def route(layer: nn.Module) -> None:
    """Route a layer's mixers and indexers through the backend, which separates the requests."""
    route_mixers(layer)
    route_indexers(layer)


def find_layers(model: nn.Module, count: int) -> tuple[str, nn.ModuleList]:
    """Return the name and the list of the `count` decoder layers. Raises `ValueError`."""
    candidates = [
        (name, module)
        for name, module in model.named_modules()
        if isinstance(module, nn.ModuleList)
        and len(module) == count
        and any(hasattr(part, "layer_idx") for part in module.modules())
    ]
    if len(candidates) != 1:
        raise ValueError("its decoder layers are not one list")
    return candidates[0]


def plan_stages(model: Any, model_files: ModelFiles) -> TorchSplitPlan:
    """Dry-run a model's skeleton. Raises `ExecutorError` if this executor cannot run it."""
    try:
        plan = plan_split(model, model_files.layers)
        # Every layer must be accounted for: it stores KV or state, needs neither, or reads another
        # layer's KV.
        kinds = getattr(model.config.get_text_config(), "layer_types", None) or ()
        feed_forward = {layer for layer, kind in enumerate(kinds) if kind in FEED_FORWARD}
        sharing = (m.layer_idx for m in model.modules() if getattr(m, "is_kv_shared_layer", False))
        known = {*map(layer_of, [*plan.shapes, *plan.states]), *feed_forward, *sharing}
        if set(range(plan.layers)) - known:
            raise ValueError("some of its layers have neither attention nor recurrent state")
    except Exception as error:
        raise ExecutorError(
            f"the torch engine cannot run {model_files.architecture} models: {error}"
        ) from error
    return plan


def remembered_plan(model: Any, model_files: ModelFiles) -> TorchSplitPlan:
    """Like `plan_stages`, without a dry run if an earlier load has made one.

    Tensors cannot be saved with the result, so states are saved as their dtypes and shapes.
    """

    def dry_run() -> tuple[TorchSplitPlan, _StateShapes]:
        plan = plan_stages(model, model_files)
        return plan._replace(states={}), {
            layer: {name: (str(dry.dtype), tuple(dry.shape)) for name, dry in tensors.items()}
            for layer, tensors in plan.states.items()
        }

    def meta(dtype: str, shape: tuple[int, ...]) -> torch.Tensor:
        return torch.empty(shape, dtype=getattr(torch, dtype.removeprefix("torch.")), device="meta")

    plan, shapes = run_once("dry run", tuple[TorchSplitPlan, _StateShapes], dry_run)
    states = {
        layer: {name: meta(dtype, shape) for name, (dtype, shape) in tensors.items()}
        for layer, tensors in shapes.items()
    }
    return plan._replace(states=states)


def plan_split(model: nn.Module, count: int) -> TorchSplitPlan:
    """Dry-run a skeleton of `count` layers. Raises `ValueError`, and what the model raises."""
    if "cache_params" in inspect.signature(model.forward).parameters:
        raise ValueError("transformers keeps their state in a cache of its own")
    prefix, layers = find_layers(model, count)
    if any(getattr(module, "layer_idx", None) == -1 for module in model.modules()):
        raise ValueError("several of their layers share one attention block")
    for layer in layers:
        route(layer)
    trace = _DryRunTrace()
    backend = UncachedAttention()
    base: Any = getattr(model, "base_model", model)
    per_layer_size = getattr(base, "hidden_size_per_layer_input", 0)
    if per_layer_size:
        # Stages send these inputs along, so they forbid no cut.
        project = base.project_per_layer_inputs
        base.project_per_layer_inputs = lambda *args: project(*args).detach()
    # The modules with weights outside the decoder layers, such as the embedding and `lm_head`.
    outer_modules = [
        (name, module)
        for name, module in model.named_modules()
        if name
        and not name.startswith(f"{prefix}.")
        and next(module.parameters(recurse=False), None) is not None
    ]
    hooks = [layer.register_forward_hook(trace.after_layer) for layer in layers]
    hooks += [module.register_forward_hook(trace.after_outer_module) for _, module in outer_modules]
    try:
        logits = _dry_run(model, backend)
    finally:
        for hook in hooks:
            hook.remove()
    _check_layers(layers, trace, backend)
    forbidden = _find_forbidden_cuts(layers, trace, backend, logits)
    _keep_windows_as_state(backend)
    return TorchSplitPlan(
        layers=count,
        hidden_shape=tuple(trace.hidden[0].shape[2:]),
        vocab_size=logits.shape[-1],
        splits=tuple(cut for cut in range(1, count) if cut not in forbidden),
        shapes=backend.shapes,
        front=[
            name
            for name, module in outer_modules
            if module in trace.num_layers_before and trace.num_layers_before[module] < count
        ],
        back=[
            name for name, module in outer_modules if trace.num_layers_before.get(module) == count
        ],
        idle=[name for name, module in outer_modules if module not in trace.num_layers_before],
        tuples=trace.tuples,
        states=backend.states,
        per_layer_size=per_layer_size,
    )


def _check_layers(layers: nn.ModuleList, trace: "_DryRunTrace", backend: UncachedAttention) -> None:
    """Raise `ValueError` unless the layers ran as a simple chain, with pxd's attention."""
    if trace.called != list(layers):
        raise ValueError("its layers are not called once each and in order")
    hidden = trace.hidden[0]
    if hidden.shape[:2] != (1, DRY_RUN_TOKENS) or any(
        output.shape != hidden.shape for output in trace.hidden
    ):
        raise ValueError("its layers do not all return the same kind of hidden state")
    # Each layer that has stored KV must also have called pxd's attention function.
    if {layer for layer in backend.shapes if layer >= 0} != backend.params.keys():
        raise ValueError("its layers allow no other attention code")


def _find_forbidden_cuts(
    layers: nn.ModuleList, trace: "_DryRunTrace", backend: UncachedAttention, logits: torch.Tensor
) -> set[int]:
    """Return the cuts that something other than the hidden state would have to cross."""
    # A sparse layer without an indexer attends to what an earlier one has chosen.
    forbidden = {
        layer
        for layer, params in backend.params.items()
        if params.chosen is not None and extra_key(layer) not in backend.shapes
    }
    for number, layer in enumerate(layers):
        if _needs_tokens(layer):
            forbidden.update(range(1, number + 1))
    for consumer, result in enumerate([*trace.hidden, logits]):
        for source in trace.sources(result):
            # The consumer reads the input of layer `source`, so both must be in one stage.
            forbidden.update(range(source + 1, consumer + 1))
    return forbidden


def _dry_run(model: nn.Module, backend: UncachedAttention) -> Any:
    tokens = torch.zeros(1, DRY_RUN_TOKENS, dtype=torch.long, device="meta")
    positions = torch.arange(DRY_RUN_TOKENS, device="meta")[None]
    # Some indexers select by a mask, whose values a dry run does not know.
    all_selected = cast(Any, fx_config).patch(meta_nonzero_assume_all_nonzero=True)
    with torch.enable_grad(), attention_backend(backend), all_selected:
        return model(
            input_ids=tokens, position_ids=positions, past_key_values=backend, use_cache=True
        ).logits


def _keep_windows_as_state(backend: UncachedAttention) -> None:
    """Move small sliding windows from the backend's `shapes` to its `states`."""
    for layer, params in backend.params.items():
        if params.window and params.window <= MAX_STATE_WINDOW and params.chosen is None:
            heads, *dims = backend.shapes.pop(layer)
            ring = torch.empty(params.window, heads, sum(dims), dtype=torch.bfloat16, device="meta")
            backend.states[window_key(layer)] = {RING: ring}


def _needs_tokens(layer: nn.Module) -> bool:
    """Whether a layer embeds token ids. Only the first stage has them, and they leave no
    gradient."""
    return any(isinstance(part, nn.Embedding) for part in layer.modules())


class _DryRunTrace:
    """Records what happens in a dry run."""

    def __init__(self) -> None:
        self.called: list[nn.Module] = []  # layers
        self.hidden: list[torch.Tensor] = []  # what each of them returned
        self.tuples = 0  # see `TorchSplitPlan.tuples`
        self.num_layers_before: dict[nn.Module, int] = {}  # at the first call of each module
        self._leaves: dict[torch.Tensor, int] = {}  # fresh tensors, and the layer that gets each

    def after_layer(self, layer: nn.Module, _args: Any, output: Any) -> Any:
        """Record a layer's output, and pass a fresh tensor on in its place. A forward hook."""
        self.tuples = 0 if isinstance(output, torch.Tensor) else len(output)
        hidden = output[0] if self.tuples else output
        self.called.append(layer)
        self.hidden.append(hidden)
        fresh = self._new_leaf(hidden, len(self.called))
        return (fresh, *output[1:]) if self.tuples else fresh

    def after_outer_module(self, module: nn.Module, _args: Any, output: Any) -> Any:
        """Record when a module outside the layers runs. A forward hook.

        An embedding's output counts as an input of layer 0. Returning None keeps the output.
        """
        self.num_layers_before.setdefault(module, len(self.called))
        return self._new_leaf(output, 0) if isinstance(module, nn.Embedding) else None

    def _new_leaf(self, like: torch.Tensor, consumer: int) -> torch.Tensor:
        leaf = like.detach().requires_grad_()
        self._leaves[leaf] = consumer
        return leaf

    def sources(self, result: torch.Tensor) -> set[int]:
        """Return the layers from whose fresh inputs `result`, of any shape, is computed."""
        source_layers: set[int] = set()
        # Walk the autograd graph backward. The node of a leaf tensor has it as `variable`.
        open_nodes = [result.grad_fn]
        seen = set()
        while open_nodes:
            node = open_nodes.pop()
            if node is None or node in seen:
                continue
            seen.add(node)
            variable = getattr(node, "variable", None)
            if variable in self._leaves:
                source_layers.add(self._leaves[variable])
            open_nodes.extend(following for following, _ in node.next_functions)
        return source_layers
