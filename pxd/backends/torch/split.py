"""Works out where a transformers model can be cut into pipeline stages, and what each layer caches.

Both come from a dry run on the meta device (`dry_run.py`), so there is no per-model code. Only
hidden states travel between stages. If, for example, layer 5 also reads the input of layer 2, then
layers 2 to 5 must stay together, and the model cannot be cut before layer 3, 4 or 5.
"""

import inspect
import math
from typing import Any, NamedTuple

import torch
from torch import nn

from pxd.backends.torch.cache_ids import (
    get_cache_layer,
    indexer_cache_id,
    is_main_cache,
    window_cache_id,
)
from pxd.backends.torch.dry_run import DRY_RUN_TOKENS, DryRun, run_without_weights
from pxd.backends.torch.kv_cache import KVShape
from pxd.backends.torch.recurrent import State, route_mixers
from pxd.backends.torch.sparse import route_indexers
from pxd.backends.torch.windows import RING_BUFFER
from pxd.executors.protocol import ExecutorError
from pxd.models.describe import ModelFiles
from pxd.scheduler.blocks import MAX_STATE_WINDOW
from pxd.worker.checks.cached_results import run_once

FEED_FORWARD_LAYER_TYPES = ("dummy", "mlp", "moe")
"""The `layer_types` that keep nothing of earlier tokens."""


class _TensorSpec(NamedTuple):
    """A meta tensor in a form that can be saved."""

    dtype: str  # such as "torch.float32"
    shape: tuple[int, ...]

    def to_meta_tensor(self) -> torch.Tensor:
        dtype = getattr(torch, self.dtype.removeprefix("torch."))
        return torch.empty(self.shape, dtype=dtype, device="meta")


class TorchSplitPlan(NamedTuple):
    """All that is needed to build any stage of a model. Cache ids are defined in `cache_ids.py`."""

    num_layers: int
    hidden_shape: tuple[int, ...]  # of one token: (hidden,), or (residual streams, hidden)
    vocab_size: int
    splits: tuple[int, ...]  # layers before which the model may be cut
    kv_shapes: dict[int, KVShape]  # by cache id
    # The names of the modules with weights outside the decoder layers.
    input_modules: list[str]  # run before the last layer, like the embedding
    output_modules: list[str]  # run after the last layer, like `lm_head`
    unused_modules: list[str]  # never run for text, like a vision encoder
    output_tuple_length: int  # of what a layer returns; 0 if that is a bare tensor
    states: State  # a request's recurrent state and sliding windows, as meta tensors by cache id
    per_layer_input_size: int  # the size of each layer's extra embedding, as in Gemma 4; else 0

    @property
    def hidden_size(self) -> int:
        """The most values per token that any stage sends. The earliest cut is the widest."""
        return self.get_boundary_width(min(self.splits, default=self.num_layers))

    def get_boundary_width(self, layer: int) -> int:
        """Return the values per token that a stage beginning at `layer` receives."""
        num_remaining_layers = self.num_layers - layer
        return math.prod(self.hidden_shape) + num_remaining_layers * self.per_layer_input_size

    def get_kv_shapes(self, start: int, end: int) -> dict[int, KVShape]:
        """Return the entries of `kv_shapes` for layers [start, end)."""
        return {
            cache_id: shape
            for cache_id, shape in self.kv_shapes.items()
            if start <= get_cache_layer(cache_id) < end
        }

    def get_state_layout(self, start: int, end: int, dtype: torch.dtype) -> State:
        """Return the entries of `states` for layers [start, end) of a model in `dtype`."""
        layout: State = {}
        for cache_id, tensors in self.states.items():
            if not start <= get_cache_layer(cache_id) < end:
                continue
            layout[cache_id] = {}
            for name, tensor in tensors.items():
                # The dry run uses bfloat16, so any other dtype is fixed by the model's code.
                actual_dtype = dtype if tensor.dtype == torch.bfloat16 else tensor.dtype
                layout[cache_id][name] = tensor.detach().to(actual_dtype)
        return layout


class _SavedPlan(NamedTuple):
    """A plan without tensors, which the daemon can store between loads."""

    plan: TorchSplitPlan  # with empty `states`
    states: dict[int, dict[str, _TensorSpec]]


def route_through_backend(layer: nn.Module) -> None:
    """Make a layer's recurrent and sparse-attention modules call pxd's attention backend."""
    route_mixers(layer)
    route_indexers(layer)


def find_layers(model: nn.Module, num_layers: int) -> tuple[str, nn.ModuleList]:
    """Return the name and the list of the `num_layers` decoder layers. Raises `ValueError`."""
    candidates = [
        (name, module)
        for name, module in model.named_modules()
        if isinstance(module, nn.ModuleList)
        and len(module) == num_layers
        and any(hasattr(part, "layer_idx") for part in module.modules())
    ]
    if len(candidates) != 1:
        raise ValueError("its decoder layers are not one list")
    return candidates[0]


def plan_stages(model: Any, model_files: ModelFiles) -> TorchSplitPlan:
    """Analyze a model on the meta device. Raises `ExecutorError` if this executor cannot run it."""
    try:
        plan = plan_split(model, model_files.layers)
        _check_all_layers_are_known(model, plan)
    except Exception as error:
        raise ExecutorError(
            f"the torch engine cannot run {model_files.architecture} models: {error}"
        ) from error
    return plan


def plan_stages_cached(model: Any, model_files: ModelFiles) -> TorchSplitPlan:
    """Like `plan_stages`, but reuse the result of an earlier load if there is one."""
    saved = run_once("dry run", _SavedPlan, lambda: _to_saved_plan(plan_stages(model, model_files)))
    states = {}
    for cache_id, specs in saved.states.items():
        states[cache_id] = {name: spec.to_meta_tensor() for name, spec in specs.items()}
    return saved.plan._replace(states=states)


def _to_saved_plan(plan: TorchSplitPlan) -> _SavedPlan:
    specs = {}
    for cache_id, tensors in plan.states.items():
        specs[cache_id] = {
            name: _TensorSpec(str(tensor.dtype), tuple(tensor.shape))
            for name, tensor in tensors.items()
        }
    return _SavedPlan(plan._replace(states={}), specs)


def plan_split(model: nn.Module, num_layers: int) -> TorchSplitPlan:
    """Do the work of `plan_stages`. Raises `ValueError`, and whatever the model raises."""
    if "cache_params" in inspect.signature(model.forward).parameters:
        raise ValueError("transformers keeps their state in a cache of its own")
    layers_name, layers = find_layers(model, num_layers)
    if any(getattr(module, "layer_idx", None) == -1 for module in model.modules()):
        raise ValueError("several of their layers share one attention block")
    for layer in layers:
        route_through_backend(layer)
    per_layer_input_size = _detach_per_layer_inputs(model)
    outer_modules = _find_outer_modules(model, layers_name)

    dry_run = run_without_weights(model, layers, outer_modules.values())
    _check_layers_form_a_chain(layers, dry_run)
    forbidden_cuts = _find_forbidden_cuts(layers, dry_run)
    kv_shapes, states = _plan_caches(dry_run)

    input_modules = []
    output_modules = []
    unused_modules = []
    for name, module in outer_modules.items():
        num_layers_before = dry_run.trace.num_layers_before.get(module)
        if num_layers_before is None:
            unused_modules.append(name)
        elif num_layers_before < num_layers:
            input_modules.append(name)
        else:
            output_modules.append(name)
    return TorchSplitPlan(
        num_layers=num_layers,
        hidden_shape=tuple(dry_run.trace.layer_outputs[0].shape[2:]),
        vocab_size=dry_run.logits.shape[-1],
        splits=tuple(cut for cut in range(1, num_layers) if cut not in forbidden_cuts),
        kv_shapes=kv_shapes,
        input_modules=input_modules,
        output_modules=output_modules,
        unused_modules=unused_modules,
        output_tuple_length=dry_run.trace.output_tuple_length,
        states=states,
        per_layer_input_size=per_layer_input_size,
    )


def _detach_per_layer_inputs(model: nn.Module) -> int:
    """Hide Gemma 4's per-layer embeddings from the trace, and return their size.

    Stages send them along with the hidden states, so they must not forbid any cut.
    """
    base: Any = getattr(model, "base_model", model)
    size: int = getattr(base, "hidden_size_per_layer_input", 0)
    if size:
        project = base.project_per_layer_inputs
        base.project_per_layer_inputs = lambda *args: project(*args).detach()
    return size


def _find_outer_modules(model: nn.Module, layers_name: str) -> dict[str, nn.Module]:
    """Return the submodules with weights outside the decoder layers, such as the embedding."""
    outer_modules = {}
    for name, module in model.named_modules():
        if module is model or name.startswith(f"{layers_name}."):
            continue
        if list(module.parameters(recurse=False)):
            outer_modules[name] = module
    return outer_modules


def _check_layers_form_a_chain(layers: nn.ModuleList, dry_run: DryRun) -> None:
    """Raise `ValueError` unless the layers ran one after the other, with pxd's attention."""
    if dry_run.trace.called_layers != list(layers):
        raise ValueError("its layers are not called once each and in order")
    shapes = [output.shape for output in dry_run.trace.layer_outputs]
    if len(set(shapes)) > 1 or shapes[0][:2] != (1, DRY_RUN_TOKENS):
        raise ValueError("its layers do not all return the same kind of hidden state")
    layers_with_kv = {cache_id for cache_id in dry_run.backend.shapes if is_main_cache(cache_id)}
    layers_using_pxd_attention = dry_run.backend.params.keys()
    if layers_with_kv != layers_using_pxd_attention:
        raise ValueError("its layers allow no other attention code")


def _check_all_layers_are_known(model: Any, plan: TorchSplitPlan) -> None:
    """Raise `ValueError` unless each layer has a cache, needs none, or reads another layer's."""
    known_layers = {get_cache_layer(cache_id) for cache_id in (*plan.kv_shapes, *plan.states)}
    layer_types = getattr(model.config.get_text_config(), "layer_types", None) or ()
    for index, layer_type in enumerate(layer_types):
        if layer_type in FEED_FORWARD_LAYER_TYPES:
            known_layers.add(index)
    for module in model.modules():
        if getattr(module, "is_kv_shared_layer", False):
            known_layers.add(module.layer_idx)
    if not known_layers.issuperset(range(plan.num_layers)):
        raise ValueError("some of its layers have neither attention nor recurrent state")


def _find_forbidden_cuts(layers: nn.ModuleList, dry_run: DryRun) -> set[int]:
    """Return the layers at which no stage can begin, as it would need more than hidden states."""
    forbidden = set()
    # A sparse-attention layer without an indexer reuses the positions chosen by an earlier layer.
    for index, params in dry_run.backend.params.items():
        has_indexer = indexer_cache_id(index) in dry_run.backend.shapes
        if params.topk_indices is not None and not has_indexer:
            forbidden.add(index)
    # A layer with an embedding needs the token ids, which only the first stage has. Integers have
    # no gradient, so the trace does not show this.
    for index, layer in enumerate(layers):
        if any(isinstance(module, nn.Embedding) for module in layer.modules()):
            forbidden.update(range(1, index + 1))
    # A layer that reads the input of an earlier layer must be in the same stage.
    for index, output in enumerate([*dry_run.trace.layer_outputs, dry_run.logits]):
        for source in dry_run.trace.find_source_layers(output):
            forbidden.update(range(source + 1, index + 1))
    return forbidden


def _plan_caches(dry_run: DryRun) -> tuple[dict[int, KVShape], State]:
    """Return the shapes of the paged KV, and the fixed-size state of a request.

    A layer with a small sliding window gets a ring buffer in the state instead of paged KV.
    """
    kv_shapes = dict(dry_run.backend.shapes)
    states = dict(dry_run.backend.states)
    for layer, params in dry_run.backend.params.items():
        if params.window and params.window <= MAX_STATE_WINDOW and params.topk_indices is None:
            shape = kv_shapes.pop(layer)
            ring_shape = (params.window, shape.num_heads, shape.key_dim + shape.value_dim)
            ring = torch.empty(ring_shape, dtype=torch.bfloat16, device="meta")
            states[window_cache_id(layer)] = {RING_BUFFER: ring}
    return kv_shapes, states
