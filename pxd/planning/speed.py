"""The speed model: how long a step takes on a device. All of pxd's estimates come from here.

With a device's memory bandwidth B and its FLOP/s F:

    token = (active weights + KV + state) / (0.75 B) + a launch time for each layer with experts
    chunk = tokens * (layer FLOPs + 4 * attention FLOPs) / F + 3 * weights / B

Experts in the host's RAM are read by the CPU for a token, and copied to the GPU for a chunk.
The constants were fitted to published measurements: see `tests/planning/published_speeds.py`.

The median error on those same measurements is 15% for prefill and 16% for decoding.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from pxd.planning.model import ModelCost

Floats = npt.NDArray[np.float64]

BANDWIDTH_EFFICIENCY = 0.75
EXPERT_LAUNCH_S = 40e-6
METAL_EXPERT_LAUNCH_S = 200e-6
EXPERT_FLOPS_FACTOR = 1.6
"""How much longer a FLOP of prefill takes in a layer with experts."""
ATTENTION_FLOPS_FACTOR = 4.0
PREFILL_WEIGHT_READS = 3.0
PCIE_BYTES_PER_S = 28e9

STAGE_OVERHEAD_S = 0.0005
"""The overhead of every step on every stage: framing, the executor's pipe, launching."""
PREFILL_CHUNK = 2048
"""The tokens of a prompt that one step is assumed to take."""


def floats(values: object) -> Floats:
    """`values` as a float64 array of the same shape."""
    return np.asarray(values, dtype=np.float64)


class DeviceSpeed(NamedTuple):
    """Bandwidths are in GB/s. `host_bandwidth` is that of the RAM that takes offloaded experts."""

    tflops: float
    bandwidth: float
    host_bandwidth: float
    is_metal: bool


class LayerTimes(NamedTuple):
    """The seconds of one step on several devices."""

    layers: Floats
    """(device, layer)"""
    lm_head: Floats
    """(device,)"""
    offloaded_byte: Floats
    """(device,): the time that each byte of experts in the host's RAM adds."""


class SpeedModel:
    """Estimates the steps of one model on several devices at once."""

    def __init__(self, model: ModelCost, devices: Sequence[DeviceSpeed]) -> None:
        self._model = model
        zeros = (0,) * model.layers
        self._weights = floats(model.layer_bytes)
        # Two FLOPs per weight of two bytes, if the model's FLOPs are unknown.
        self._flops = floats(model.layer_flops or model.layer_bytes)
        self._attention_flops = floats(model.attention_flops or zeros)
        self._kv = floats(model.kv_bytes_per_token)
        self._state = floats(model.state_bytes or zeros)
        self._windows = floats([window or np.inf for window in model.windows or zeros])
        self._expert_bytes = floats(model.expert_bytes)
        self._active_share = np.ones(model.layers)
        for layer, experts in enumerate(model.experts):
            if experts is not None and experts.total > experts.active:
                self._active_share[layer] = experts.active / experts.total

        tflops, bandwidth, host_bandwidth, is_metal = floats(devices).reshape(-1, 4).T
        self._seconds_per_flop = 1e-12 / tflops
        self._seconds_per_byte = 1e-9 / bandwidth
        self._host_seconds_per_byte = 1e-9 / host_bandwidth
        self._launch_s = np.where(is_metal, METAL_EXPERT_LAUNCH_S, EXPERT_LAUNCH_S)

    def decode(self, batch: int, depth: float) -> LayerTimes:
        """Estimate a decode step of `batch` requests that have `depth` tokens each."""
        if self._model.gguf and not self._model.is_paged:
            # llama.cpp gives each request of such a model a pass of its own.
            return LayerTimes(*(batch * seconds for seconds in self._decode_pass(1, depth)))
        return self._decode_pass(batch, depth)

    def _decode_pass(self, batch: int, depth: float) -> LayerTimes:
        attended = np.minimum(depth, self._windows)
        experts_read = self._experts_read(batch)
        read = self._weights - self._expert_bytes + experts_read
        read += batch * (self._kv * attended + self._state)
        layers = self._roofline(batch * (self._flops + self._attention_flops * attended), read)
        layers += np.outer(self._launch_s, self._expert_bytes > 0)

        head_bytes = self._model.lm_head_bytes
        head_flops = batch * (self._model.lm_head_flops or head_bytes)
        lm_head = self._roofline(floats([head_flops]), floats([head_bytes]))[:, 0]

        share_read = experts_read.sum() / max(1.0, self._expert_bytes.sum())
        extra_byte_s = np.maximum(0.0, self._host_seconds_per_byte - self._seconds_per_byte)
        return LayerTimes(layers, lm_head, share_read * extra_byte_s / BANDWIDTH_EFFICIENCY)

    def verify(self, tokens: int, depth: float) -> LayerTimes:
        """Estimate a step of one request that has `depth` tokens, and decodes `tokens` at once.

        Its KV is read only once. Kernels for so few tokens do not hide arithmetic behind reading.
        """
        attended = np.minimum(depth, self._windows)
        read = self._weights - self._expert_bytes + self._experts_read(tokens) + self._state
        layers = np.outer(self._seconds_per_byte, read / BANDWIDTH_EFFICIENCY)
        layers += np.outer(self._seconds_per_flop, tokens * self._flops)
        layers += np.outer(self._launch_s, self._expert_bytes > 0)
        attention_flops = ATTENTION_FLOPS_FACTOR * tokens * self._attention_flops * attended
        layers += self._roofline(attention_flops, self._kv * attended)
        return self._decode_pass(tokens, depth)._replace(layers=layers)

    def _experts_read(self, tokens: int) -> Floats:
        """Return each layer's bytes of the experts that any of a step's tokens chooses."""
        return self._expert_bytes * (1 - (1 - self._active_share) ** tokens)

    def prefill(self, tokens: float, depth: float) -> LayerTimes:
        """Estimate a chunk of a prompt whose `tokens` attend to `depth` positions on average."""
        flops = self._flops * np.where(self._expert_bytes > 0, EXPERT_FLOPS_FACTOR, 1.0)
        flops += ATTENTION_FLOPS_FACTOR * self._attention_flops * np.minimum(depth, self._windows)
        layers = np.outer(self._seconds_per_flop, tokens * flops)
        layers += np.outer(self._seconds_per_byte, PREFILL_WEIGHT_READS * self._weights)
        return LayerTimes(layers, np.zeros(len(layers)), np.full(len(layers), 1 / PCIE_BYTES_PER_S))

    def _roofline(self, flops: Floats, read: Floats) -> Floats:
        """Memory traffic bounds a decode step, unless its batch is large."""
        reading = np.outer(self._seconds_per_byte, read / BANDWIDTH_EFFICIENCY)
        return floats(np.maximum(np.outer(self._seconds_per_flop, flops), reading))
