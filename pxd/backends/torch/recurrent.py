"""Runs the recurrent layers of a batch with transformers' code, each request with its own state.

A *row* is a run of one request's tokens, and a batch joins its rows into one sequence. That suits
every part of a layer but its *mixer*, which carries state from token to token: the gated delta
rule, Mamba or a short convolution. So prefills call the mixer row by row, and decodes in groups.

`route_mixers` replaces each mixer's `forward`, so that its call reaches `RecurrentBatch`. That
calls the original with a `MixerCache`, which has a copy of the states of that call's requests.
"""

import inspect
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import nn

from pxd.backends.torch.patches import disable_third_party_kernels
from pxd.wire import Row

MAX_TOKENS = 512
"""The max tokens per call of a mixer, which needs about 0.3 MiB for each while it runs."""

MAX_DECODES = 16
"""The max decodes per call of a mixer, which copies their states several times."""

LayerState = dict[str, torch.Tensor]
"""The state of one mixer: float tensors ``(requests, ...)`` by name."""

State = dict[int, LayerState]
"""A request's fixed-size data by cache id; empty before its first token.

It has the state of mixers, whose cache id is their layer, and the rings of sliding windows
(`windows.py`). A pass replaces entries and leaves the old tensors as they were, with one exception:
a plain decode (`is_plain_decode`) writes into its rings in place.
"""

Mixer = Callable[[torch.Tensor, "MixerCache"], torch.Tensor]
"""Takes float ``(requests, tokens, hidden)``, and returns the same."""


def state_bytes(state: State) -> int:
    return sum(tensor.nbytes for tensors in state.values() for tensor in tensors.values())


def is_plain_decode(row: Row, rows_per_request: Mapping[int, int]) -> bool:
    """Whether a row is its request's only token in the batch, and continues an existing state."""
    return row.num_tokens == 1 and row.position > 0 and rows_per_request[row.request_id] == 1


class MixerCache:
    """The methods of transformers' `Cache` that a mixer calls.

    The mixer may overwrite the tensors of `state`, so pass a copy, never a request's own.
    """

    def __init__(self, state: LayerState) -> None:
        self.state = state

    def has_previous_state(self, *_args: int, **_kwargs: int) -> bool:
        """Whether there is any state. Only for transformers 5.19, which SGLang requires."""
        return bool(self.state)

    @property
    def layers(self) -> Mapping[int, SimpleNamespace]:
        """The state as transformers 5.19 reads it. Every layer index gives this mixer's."""
        conv = [self.get_conv_state(0)]
        recurrent = [self.get_recurrent_state(0)]
        layer = SimpleNamespace(record_past=False, conv_states=conv, recurrent_states=recurrent)
        return defaultdict(lambda: layer)

    def is_recording_past(self, _layer: int) -> bool:
        return False

    def increase_count(self, _layer: int, _state_idx: int) -> None:
        """Do nothing. transformers counts the tokens only to roll them back."""

    def get_recurrent_states_to_keep(self, _layer: int) -> int:
        """Ask for no states but the last."""
        return 0

    def get_conv_state(self, _layer: int, state_idx: int = 0) -> torch.Tensor | None:
        """Return the convolution's last inputs, float ``(requests, channels, kernel)``."""
        return self.state.get(f"conv {state_idx}")

    def get_recurrent_state(self, _layer: int, state_idx: int = 0) -> torch.Tensor | None:
        """Return the recurrent state, float ``(requests, ...)``, or None before any token."""
        return self.state.get(f"recurrent {state_idx}")

    def update_conv_state(
        self, inputs: torch.Tensor, layer_idx: int, state_idx: int = 0, *, conv_kernel_size: int
    ) -> torch.Tensor:
        """Prepend the earlier inputs to float ``(requests, channels, tokens)``, and keep the
        tail."""
        before = self.get_conv_state(layer_idx, state_idx)
        if before is None:
            inputs = F.pad(inputs, (conv_kernel_size, 0))
        else:
            inputs = torch.cat([before, inputs], dim=-1)
        self.state[f"conv {state_idx}"] = inputs[..., -conv_kernel_size:].contiguous()
        return inputs

    def update_recurrent_state(
        self,
        state: torch.Tensor,
        layer_idx: int,  # noqa: ARG002 - mixers pass it by name
        state_idx: int = 0,
    ) -> torch.Tensor:
        """Keep and return a `state` ``(requests, ...)``, in float32."""
        self.state[f"recurrent {state_idx}"] = state = state.float()
        return state


class _MixerCall(NamedTuple):
    """One call of a mixer. `tokens` index the batch, and are divided evenly among `states`."""

    states: list[State]
    tokens: slice | list[int]


class RecurrentBatch:
    """Calls the mixers for the rows of a batch, and advances the `states` of their requests."""

    def __init__(self, rows: Sequence[Row], states: Mapping[int, State]) -> None:
        self._calls: list[_MixerCall] = []
        decodes: dict[int, State] = {}  # by the token's index in the batch
        rows_per_request = Counter(row.request_id for row in rows)
        start = 0
        for row in rows:
            state = states[row.request_id]
            end = start + row.num_tokens
            if is_plain_decode(row, rows_per_request):
                decodes[start] = state
            else:
                self._calls += [
                    _MixerCall([state], slice(first, min(first + MAX_TOKENS, end)))
                    for first in range(start, end, MAX_TOKENS)
                ]
            start = end
        self._add_decode_calls(decodes)

    def _add_decode_calls(self, decodes: Mapping[int, State]) -> None:
        """Add a call for every `MAX_DECODES` decodes, which are keyed by ascending token index."""
        tokens = list(decodes)
        for first in range(0, len(tokens), MAX_DECODES):
            group = tokens[first : first + MAX_DECODES]
            # Prefer a slice: a list of indices makes every layer wait for a copy to the GPU.
            is_consecutive = group[-1] - group[0] + 1 == len(group)
            run = slice(group[0], group[-1] + 1) if is_consecutive else group
            self._calls.append(_MixerCall([decodes[token] for token in group], run))

    def run_mixer(self, layer: int, mixer: Mixer, hidden: torch.Tensor) -> torch.Tensor:
        """Run a layer's mixer on float ``(1, tokens, hidden)``, and replace its states."""
        output = torch.empty_like(hidden)
        for states, tokens in self._calls:
            cache = MixerCache(_stack_states([state.get(layer, {}) for state in states]))
            inputs = hidden[0, tokens].unflatten(0, (len(states), -1))
            output[0, tokens] = mixer(inputs, cache).flatten(0, 1).to(output.dtype)
            for index, state in enumerate(states):
                # A view would keep the memory of all requests, or of all chunks of a row.
                state[layer] = {
                    name: tensor[index : index + 1].clone() for name, tensor in cache.state.items()
                }
        return output


def _stack_states(states: Sequence[LayerState]) -> LayerState:
    """Concatenate the states of requests along the batch axis. Even a single one is copied."""
    return {name: torch.cat([state[name] for state in states]) for name in states[0]}


def find_mixers(layer: nn.Module) -> list[Any]:
    """Return a decoder layer's mixers: its modules with a convolution and a `layer_idx`."""
    return [
        module
        for module in layer.modules()
        if hasattr(module, "layer_idx")
        and any(isinstance(part, nn.Conv1d) for part in module.children())
    ]


def upcast_convolutions(layer: nn.Module) -> None:
    """Make a loaded layer's mixers convolve in float32; they convert their inputs to the weight's
    type. In 16 bits a CPU convolves each channel apart, which takes longer than the whole layer."""
    for mixer in find_mixers(layer):
        for part in mixer.children():
            if isinstance(part, nn.Conv1d):
                part.float()


def route_mixers(layer: nn.Module) -> None:
    """Make a decoder layer's mixers run through `AttentionBackend.run_mixer`."""
    disable_third_party_kernels()
    for module in find_mixers(layer):
        module.forward = partial(_forward_through_backend, module)


def _forward_through_backend(module: Any, *args: Any, **kwargs: Any) -> torch.Tensor:
    """Replace a mixer's `forward`. pxd's backend arrives as the model's cache argument.

    Without a cache, as in validation's reference pass, the original runs unchanged.
    """
    # Give the positional arguments their names.
    kwargs |= zip(_get_parameter_names(type(module).forward), args, strict=False)
    # The mixer needs no mask, as nothing is padded.
    hidden = kwargs["hidden_states"]
    backend = kwargs[get_cache_parameter(module)]

    def mixer(inputs: torch.Tensor, cache: MixerCache | None) -> torch.Tensor:
        return type(module).forward(module, inputs, **{get_cache_parameter(module): cache})

    return (
        mixer(hidden, None)
        if backend is None
        else backend.run_mixer(module.layer_idx, mixer, hidden)
    )


def get_cache_parameter(module: nn.Module) -> str:
    """Return the name of the parameter in which a model or a mixer takes its cache.

    transformers 5.19, and code that comes with a model, have the older names.
    """
    names = _get_parameter_names(type(module).forward)
    return next((name for name in ("cache", "cache_params") if name in names), "past_key_values")


@cache
def _get_parameter_names(forward: Any) -> list[str]:
    """Return the names of a method's parameters, without `self`."""
    return [*inspect.signature(forward).parameters][1:]
