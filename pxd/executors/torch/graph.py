"""Computes several operations on a CPU in one go, with ONNX Runtime.

It multiplies by quantised weights as they are, several times as fast as PyTorch, and starts an
operation in a tenth of PyTorch's time.
"""

import os
from collections.abc import Sequence
from functools import cache

import torch

from pxd.lean_imports import postpone

postpone("onnx")  # whose other modules take a second to import
os.environ["ORT_DISABLE_TELEMETRY"] = "1"  # else it reports to Microsoft
import onnxruntime  # noqa: E402
from onnx.onnx_ml_pb2 import (  # noqa: E402
    AttributeProto,
    GraphProto,
    ModelProto,
    NodeProto,
    OperatorSetIdProto,
    TensorProto,
    ValueInfoProto,
)

THREADS = torch.get_num_threads()
"""How many threads may compute, before `threads` adapts PyTorch's own number."""
MOST_OWN_THREADS = 8
"""Only a program's own threads can be told to rest when it ends. Shared ones spin on, and take the
cores from attention and from other nodes. With more cores, own threads would number thousands."""
KINDS = {
    torch.float32: TensorProto.FLOAT,
    torch.int64: TensorProto.INT64,
    torch.uint8: TensorProto.UINT8,
}
MICROSOFT = {"MatMulNBits", "QuickGelu", "RotaryEmbedding"}
"""Operations that only ONNX Runtime has."""


class Graph:
    """Operations on float32 numbers ``(1, positions, width)``, by the names of their results."""

    def __init__(self, *inputs: str) -> None:
        """Takes names for the inputs, in the order in which `Program` gets them."""
        self._inputs = inputs
        self._nodes: list[NodeProto] = []
        self._constants: list[TensorProto] = []

    def constant(self, numbers: torch.Tensor) -> str:
        """Add numbers that never change."""
        name = f"constant{len(self._constants)}"
        self._constants.append(
            TensorProto(
                name=name,
                dims=numbers.shape,
                data_type=KINDS[numbers.dtype],
                raw_data=numbers.contiguous().numpy().tobytes(),
            )
        )
        return name

    def add(self, kind: str, *inputs: str, **settings: int | float | list[int]) -> str:
        """Add an operation with one result."""
        name = f"result{len(self._nodes)}"
        domain = "com.microsoft" if kind in MICROSOFT else ""
        attributes = [_attribute(name, value) for name, value in settings.items()]
        self._nodes.append(
            NodeProto(
                op_type=kind, domain=domain, input=inputs, output=[name], attribute=attributes
            )
        )
        return name

    def finish(self, *results: str) -> "Program":
        """Make a program that returns the results of these names."""
        return Program(self._nodes, self._constants, self._inputs, results)


class Program:
    """Computes the results of a `Graph`."""

    def __init__(
        self,
        nodes: Sequence[NodeProto],
        constants: Sequence[TensorProto],
        inputs: Sequence[str],
        results: Sequence[str],
    ) -> None:
        self._inputs = inputs
        made = ModelProto(
            ir_version=9,
            opset_import=[
                OperatorSetIdProto(domain="", version=17),
                OperatorSetIdProto(domain="com.microsoft", version=1),
            ],
            graph=GraphProto(
                name="layer",
                node=nodes,
                initializer=constants,
                input=map(_described, inputs),
                output=map(_described, results),
            ),
        )
        options = onnxruntime.SessionOptions()
        if THREADS <= MOST_OWN_THREADS:
            options.intra_op_num_threads = THREADS
            options.add_session_config_entry("session.force_spinning_stop", "1")
        else:
            _share_threads()
            options.use_per_session_threads = False
        options.log_severity_level = 3
        # Each session would keep as much memory as its largest step took.
        options.enable_cpu_mem_arena = False
        self._session = onnxruntime.InferenceSession(
            made.SerializeToString(), options, ["CPUExecutionProvider"]
        )
        # It keeps all weights a second time, to begin anew without a GPU that fails.
        self._session._model_bytes = None

    def __call__(self, *inputs: torch.Tensor) -> list[torch.Tensor]:
        """Compute with inputs in the graph's order, which become float32."""
        given = (numbers.float().contiguous().numpy() for numbers in inputs)
        found = self._session.run(None, dict(zip(self._inputs, given, strict=True)))
        return [torch.from_numpy(numbers) for numbers in found]


def _attribute(name: str, value: int | float | list[int]) -> AttributeProto:
    if isinstance(value, list):
        return AttributeProto(name=name, type=AttributeProto.INTS, ints=value)
    if isinstance(value, float):
        return AttributeProto(name=name, type=AttributeProto.FLOAT, f=value)
    return AttributeProto(name=name, type=AttributeProto.INT, i=value)


def _described(name: str) -> ValueInfoProto:
    made = ValueInfoProto(name=name)
    made.type.tensor_type.elem_type = TensorProto.FLOAT
    return made


@cache
def _share_threads() -> None:
    """Let all programs of this process use the same threads."""
    onnxruntime.set_global_thread_pool_sizes(THREADS, 1)
