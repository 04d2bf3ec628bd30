"""Warns of MLX on a CPU, which runs safetensors on a Linux machine without PyTorch.

llama.cpp has measured such a CPU, so the planner's estimates do not hold there.
"""

import re
import shlex
from collections.abc import Iterable

from pxd.cluster.executor_kinds import planned_executor
from pxd.cluster.records import NodeRecord
from pxd.planning.model import ModelCost
from pxd.settings import DEMO_MODEL
from pxd.views.formats import format_list


def explain_slow_engine(model: str, cost: ModelCost, nodes: Iterable[NodeRecord]) -> str:
    """Name those of `nodes` that would run the model that way, with a remedy; empty if none."""
    names = {node.name for node in nodes if _has_only_mlx_on_cpu(node, model, cost)}
    if not names or cost.encoder or model == DEMO_MODEL:
        return ""
    title = re.sub(r"(?i)(-mlx|-\d+bit|-bf16)+$", "", model.rstrip("/").rpartition("/")[2])
    return (
        f"on {format_list(sorted(names))}, safetensors run on MLX's CPU backend, which can take "
        "over ten times as long as a GGUF file. Find one to pull instead: "
        f"`pxd search {shlex.quote(title)} GGUF`"
    )


def _has_only_mlx_on_cpu(node: NodeRecord, model: str, cost: ModelCost) -> bool:
    engines = {
        (executor, device.kind)
        for index, device in enumerate(node.devices)
        if (executor := planned_executor(node, index, model, cost))
    }
    return engines == {("mlx", "cpu")}
