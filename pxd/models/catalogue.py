"""Lists well-known models with their short names, strengths and repositories.

catalogue.json lists them, the most capable first, each repository with its cost. So nothing is
fetched to compare them. `python -m scripts.catalogue` writes that part, and finds out which
executors run each repository.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from pxd.cluster.model_names import called, nearest, others, without_affixes
from pxd.cluster.plan_memory import usable_bytes
from pxd.cluster.records import NodeRecord
from pxd.models.vision import with_vision
from pxd.planning.capacity import StageSizes
from pxd.planning.cost.encoders import encoder_cost, max_positions
from pxd.planning.model import AGENT_CONTEXT, ModelCost, offer_id
from pxd.planning.working_memory import working_bytes

FAST_ENOUGH = 30.0
"""Tokens per second. Below that, smaller weights gain more than a better executor."""


_PER_LAYER = (
    *("layer_bytes", "kv_bytes_per_token", "layer_flops", "attention_flops"),
    *("windows", "state_bytes", "experts"),
)


class StoredCost(msgspec.Struct, frozen=True):
    """A `ModelCost` in short: `kinds` lists equal layers once, and `layers` are indices into it."""

    kinds: ModelCost
    layers: tuple[int, ...]

    @classmethod
    def of(cls, cost: ModelCost) -> "StoredCost":
        columns = {name: values for name in _PER_LAYER if (values := getattr(cost, name))}
        layers = list(zip(*columns.values(), strict=True))
        kinds = list(dict.fromkeys(layers))
        short = dict(zip(columns, zip(*kinds, strict=True), strict=True))
        return cls(replace(cost, splits=(), **short), tuple(map(kinds.index, layers)))

    def expanded(self) -> ModelCost:
        columns = {name: values for name in _PER_LAYER if (values := getattr(self.kinds, name))}
        whole = {name: tuple(values[n] for n in self.layers) for name, values in columns.items()}
        return replace(self.kinds, splits=tuple(range(1, len(self.layers))), **whole)


class Repository(msgspec.Struct, frozen=True):
    id: str
    """On the Hugging Face hub."""
    quantization: dict[str, Any] = {}
    """The fields that its config.json has on top of the entry's."""
    cost: StoredCost | None = None
    """None for an encoder."""
    executors: tuple[str, ...] = ()
    """Those that loaded a small model of this architecture, with tensors named as here. SGLang has
    only accepted its configuration."""

    def runs_on(self, node: NodeRecord) -> bool:
        return any(kind in self.executors for each in node.devices for kind in each.executors)

    def runs_best_on(self, node: NodeRecord) -> bool:
        """Whether the executor that the node prefers runs it."""
        kinds = (each.executors_of(False) for each in node.devices[:1])
        return any(kind in self.executors for each in kinds for kind in each[:1])


class CatalogueEntry(msgspec.Struct, frozen=True):
    name: str
    """As Ollama's users write it: qwen3:8b."""
    good_at: str
    repositories: Sequence[Repository]
    """The smallest first, the makers' own last."""
    config: dict[str, Any] = {}
    parameters: int = 0
    """Only of an encoder."""
    max_tokens: int = 0
    """An encoder's limit, if that is below the number of its positions."""

    def cost(self, repository: Repository) -> ModelCost:
        if repository.cost is None:
            context = self.max_tokens or max_positions(self.config)
            return encoder_cost(self.config, self.parameters, context)
        return repository.cost.expanded()

    def cost_with_vision(self, repository: Repository) -> ModelCost | None:
        """None if it cannot see."""
        return with_vision(self.cost(repository), self.config)

    def repository_for(self, nodes: Collection[NodeRecord]) -> Repository:
        """Choose the repository that most of `nodes` run, of those that fit their memory. If none
        fits, choose the smallest that any of them runs.

        A larger one goes first if more nodes run it on their preferred executor, and it is
        `_comfortable` for them.
        """
        able = [[node for node in nodes if each.runs_on(node)] for each in self.repositories]
        if not any(able):
            # Executors that were never tried are most likely to read the makers' files.
            return self.repositories[-1 if nodes else 0]

        def rank(index: int) -> tuple[int, int, bool]:
            repository, running = self.repositories[index], able[index]
            cost = self.cost(repository)
            fits = cost.total_bytes <= usable_bytes(running).total()
            best = sum(map(repository.runs_best_on, running)) * _comfortable(running, cost)
            return len(running) * fits, best, bool(running)

        return self.repositories[max(range(len(able)), key=rank)]


def _comfortable(nodes: Collection[NodeRecord], cost: ModelCost) -> bool:
    """Whether a model fits with an agent's context, without the CPUs beside GPUs, and whether
    their memory is fast enough for its weights."""
    idle = sum((each.total - each.active) * each.bytes_each for each in cost.experts if each)
    needed = (cost.total_bytes - idle) * FAST_ENOUGH / 1e9
    if any(0 < device.bandwidth < needed for node in nodes for device in node.devices[:1]):
        return False
    usable, working = usable_bytes(nodes), working_bytes(cost)
    memory = sum(
        max(0, usable[offer_id(node.id, index)] - device.overhead - working)
        for node in nodes
        for index, device in enumerate(node.devices)
        if not node.is_fallback(index, cost.gguf)
    )
    kv = StageSizes(cost, min(AGENT_CONTEXT, cost.context)).min_kv(0, cost.layers)
    return cost.total_bytes + kv <= memory


@cache
def catalogue() -> tuple[CatalogueEntry, ...]:
    path = Path(__file__).with_name("catalogue.json")
    return msgspec.json.decode(path.read_bytes(), type=tuple[CatalogueEntry, ...])


def repository_of(name: str, nodes: Collection[NodeRecord] = ()) -> str:
    """The hub's repository that a short name means on `nodes`; any other name stays as it is."""
    return next((each.repository_for(nodes).id for each in _entries(name)), name)


def repositories_of(name: str) -> list[str]:
    """All that a short name may mean; for any other name, only that."""
    return [one.id for each in _entries(name) for one in each.repositories] or [name]


def _entries(name: str) -> list[CatalogueEntry]:
    return [each for each in catalogue() if each.name == without_affixes(name).lower()]


def asked_for(name: str, models: Mapping[str, str]) -> str | None:
    """Like `called`, but a model may also have been asked for by its short name."""
    return next(
        filter(None, (called(each, models) for each in (name, *repositories_of(name)))), None
    )


def unknown_model_advice(asked: str, names: Collection[str]) -> str:
    """What to say after "there is no such model": the nearest of `names` and of the well-known
    models, and how to find others."""
    if known := _entries(asked):
        return f"`pxd pull {known[0].name}` downloads it; {others(asked, names)}"
    found = [others(asked, names)] if names else []
    here = {name: name for name in names}
    near = nearest(asked, (each.name for each in catalogue()))
    if absent := [name for name in near if not asked_for(name, here)]:
        found.append(f"`pxd pull NAME` downloads {' or '.join(absent)}")
    words = re.findall(r"[a-z]+|\d[\d.]*b?", without_affixes(asked).rpartition("/")[2].lower())
    found.append(f"`pxd models search {' '.join(words[:4]) or 'WORDS'}` asks the hub")
    return "; ".join(found)
