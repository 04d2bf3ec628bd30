"""The kinds of kills, the cluster for each, and the choice of the victim."""

import random
from collections.abc import Sequence
from typing import Literal, get_args

import msgspec

from tests.checks.fault_injection.cluster import Status

Kind = Literal[
    "node", "executor", "leader", "head", "middle", "tail", "freeze", "largest", "restart",
]  # fmt: skip
KINDS: tuple[Kind, ...] = get_args(Kind)

DESCRIPTIONS: dict[Kind, str] = {
    "node": "kill -9 of a node",
    "executor": "kill -9 of an executor",
    "leader": "kill -9 of the leader",
    "head": "kill -9 of a head",
    "middle": "kill -9 of a middle stage",
    "tail": "kill -9 of a tail",
    "freeze": "SIGSTOP of a node",
    "largest": "kill -9, and less KV cache left",
    "restart": "kill -9, and no other pipeline",
}


class Layout(msgspec.Struct, frozen=True):
    """A cluster for some kinds: how many eighths of the model each node may hold. The nodes in
    `tight` offer hardly more memory than they need."""

    capacities: tuple[int, ...]
    kinds: tuple[Kind, ...]
    tight: tuple[int, ...] = ()


LAYOUTS = (
    Layout((8, 4, 4), ("node", "executor", "leader", "head", "tail", "freeze")),
    Layout((3, 3, 3, 8), ("middle",)),
    Layout((8, 8), ("largest",), tight=(1,)),
    Layout((3, 3, 3), ("restart",)),
)
"""A whole model and two halves; three stages and a whole model; two whole models, one with a small
KV cache; three stages and nothing else."""


def victims(kind: Kind, status: Status) -> set[str]:
    """The ids of the nodes of this kind whose death leaves a pipeline, except for "restart"."""
    lines: list[list[str]] = [
        [stage["node"] for stage in line]
        for model in status["models"]
        for line in model["pipelines"]
        if all(stage["state"] == "ready" for stage in line)
    ]
    found = _of_kind(kind, status["leader"], lines)
    if kind == "restart":
        return found
    if kind == "largest":
        found &= _with_more_kv(status)
    return {node for node in found if any(node not in line for line in lines)}


def _with_more_kv(status: Status) -> set[str]:
    """The nodes of pipelines with a larger KV cache than another one."""
    return {
        stage["node"]
        for model in status["models"]
        for line, kv in zip(model["pipelines"], model["kv"], strict=True)
        if any(0 < other["total"] < kv["total"] for other in model["kv"])
        for stage in line
    }


def _of_kind(kind: Kind, leader: str | None, lines: Sequence[Sequence[str]]) -> set[str]:
    chains = [line for line in lines if len(line) > 1]
    match kind:
        case "leader":
            return {leader} if leader else set()
        case "head":
            return {line[0] for line in chains}
        case "middle":
            return {node for line in chains for node in line[1:-1]}
        case "tail":
            return {line[-1] for line in chains}
        case _:
            return {node for line in lines for node in line}


def choose(rng: random.Random, kind: Kind, status: Status) -> str | None:
    """The id of a random victim; None if there is no node of that kind."""
    found = sorted(victims(kind, status))
    return rng.choice(found) if found else None
