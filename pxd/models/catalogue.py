"""Lists well-known models with their short names, strengths and repositories.

catalogue.json lists them, the most capable first, each repository with its cost. So nothing is
fetched to compare them. `python -m scripts.catalogue` writes that part, and finds out which
executors run each repository.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from pxd.cluster.executor_kinds import KINDS
from pxd.cluster.model_names import called, nearest, others, without_affixes
from pxd.cluster.records import LLAMA_CPP, NodeRecord
from pxd.control.inputs import inputs_for
from pxd.models.read_cost import scaled_cost
from pxd.models.vision import with_vision
from pxd.planning.context import BASE_CONTEXT, MIN_CONTEXT
from pxd.planning.cost.encoders import encoder_cost, max_positions
from pxd.planning.fallbacks import USEFUL_CONTEXT, holds_model, with_fallbacks
from pxd.planning.model import AGENT_CONTEXT, ExecutorRefusal, ModelCost


class _Fit(NamedTuple):
    """A demand on memory. Only the last resort does without images, or has layers on the CPUs
    beside GPUs."""

    context: int
    is_last: bool = False


_AGENT, _AT_ALL = _Fit(AGENT_CONTEXT), _Fit(MIN_CONTEXT, is_last=True)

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
    size: int = 0
    """Only of a GGUF file, which has no `cost`: its bytes. Its `id` is OWNER/NAME:QUANTISATION."""
    checked: bool = True
    """If not, its name and size are from public mentions or estimated, and were never compared with
    the hub. `python -m scripts.catalogue --hub` does that."""
    lacks_chat_template: bool = False
    """If so, it is never offered. It only gives the cost of the entry's GGUF files."""

    @property
    def is_gguf(self) -> bool:
        return self.size > 0

    def runs_on(self, node: NodeRecord) -> bool:
        kinds = (LLAMA_CPP,) if self.is_gguf else self.executors
        return any(kind in kinds for each in node.devices for kind in each.executors)


class CatalogueEntry(msgspec.Struct, frozen=True):
    name: str
    """As Ollama's users write it: qwen3:8b."""
    good_at: str
    repositories: Sequence[Repository]
    """In safetensors: the smallest first, the makers' own last."""
    config: dict[str, Any] = {}
    parameters: int = 0
    """Only of an encoder."""
    max_tokens: int = 0
    """An encoder's limit, if that is below the number of its positions."""
    gguf: Sequence[Repository] = ()
    """Q4_K_M or its like first, then smaller ones."""
    splits_gguf: bool = True
    """Whether llama.cpp can run its architecture in stages."""

    @property
    def default_repository(self) -> Repository:
        """The files to assume while the machines are unknown."""
        smallest = self.repositories[0]
        return self.gguf[0] if smallest.lacks_chat_template else smallest

    def cost(self, repository: Repository) -> ModelCost:
        if repository.is_gguf:
            cost = scaled_cost(self.cost(self.repositories[0]), repository.size)
            splits = cost.splits if self.splits_gguf else ()
            return replace(cost, gguf=True, splits=splits, expansion=1.0, refusals=(), shardings=())
        if repository.cost is None:
            context = self.max_tokens or max_positions(self.config)
            cost = encoder_cost(self.config, self.parameters, context)
        else:
            cost = repository.cost.expanded()
        unable = (kind for kind in KINDS if kind not in repository.executors)
        return replace(cost, refusals=tuple(map(ExecutorRefusal, unable)))

    def cost_with_vision(self, repository: Repository) -> ModelCost | None:
        """None if it cannot see."""
        return with_vision(self.cost(repository), self.config)

    def repository_for(self, nodes: Collection[NodeRecord]) -> Repository:
        """Choose the files for `nodes`: those of their fast executor if these fit with an agent's
        context, else GGUF, unless safetensors are all that can run or fit."""
        if not nodes:
            return self.default_repository
        fast = {_fast_executor(node) for node in nodes}
        for each in self.repositories:
            if len(fast) == 1 and fast <= {*each.executors} and self._fits(each, nodes, _AGENT):
                return each
        options = (
            # A longer context is worth three bits instead of four, but not two.
            *((each, _Fit(BASE_CONTEXT)) for each in self.gguf[:2]),
            *((each, fit) for fit in (_Fit(USEFUL_CONTEXT), _AT_ALL) for each in self.gguf),
        )
        gguf = next((each for each, fit in options if self._fits(each, nodes, fit)), None)
        # Groups need safetensors, and a CPU with llama.cpp is slower than a GPU without it.
        suits = any(node.devices[0].runs(True) and node.tensor_parallel == 1 for node in nodes)
        if gguf and suits:
            return gguf
        other = self.safetensors_for(nodes)
        if other.lacks_chat_template:
            return gguf or self.gguf[-1]
        if self._fits(other, nodes, _AT_ALL) or not self.gguf:
            return other
        return gguf or (self.gguf[-1] if any(map(self.gguf[-1].runs_on, nodes)) else other)

    def safetensors_for(self, nodes: Collection[NodeRecord]) -> Repository:
        """Choose the repository that most of `nodes` run, of those that fit their memory. If none
        fits, choose the smallest that any of them runs."""

        def rank(repository: Repository) -> tuple[int, int, bool]:
            running = [node for node in nodes if repository.runs_on(node)]
            fits = self._fits(repository, running, _AT_ALL)
            fast = sum(_fast_executor(node) in repository.executors for node in running)
            return len(running) * fits, fast * fits, bool(running)

        best = max(self.repositories, key=rank)
        # Executors that were never tried are most likely to read the makers' files.
        return best if any(map(best.runs_on, nodes)) else self.repositories[-1]

    def _fits(self, repository: Repository, nodes: Collection[NodeRecord], fit: _Fit) -> bool:
        cost = (not fit.is_last and self.cost_with_vision(repository)) or self.cost(repository)
        tokens = min(fit.context, cost.context) if not cost.encoder else 0
        inputs = inputs_for(repository.id, cost, [*filter(repository.runs_on, nodes)], tokens)
        eased = with_fallbacks(inputs)
        on_cpus = any(offer.fallback_layers for offer in eased.offers)
        return holds_model(eased) and (fit.is_last or not on_cpus)

    def better_than(self, held: Repository, nodes: Collection[NodeRecord]) -> Repository | None:
        """What would be chosen now, if that is another format or has more bits, or fits at last."""
        best = self.repository_for(nodes)
        if best == held or not self._fits(best, nodes, _AT_ALL):
            return None
        is_better = best.is_gguf != held.is_gguf or best.size > held.size
        return best if is_better or not self._fits(held, nodes, _AT_ALL) else None


def _fast_executor(node: NodeRecord) -> str:
    """MLX on a Mac, or SGLang where it works; else empty."""
    first = node.devices[0]
    kind = "".join(first.executors_of(gguf=False)[:1])
    is_fast = first.kind == "metal" if kind == "mlx" else kind == "sglang" and not node.downgrades
    return kind if is_fast else ""


@cache
def catalogue() -> tuple[CatalogueEntry, ...]:
    path = Path(__file__).with_name("catalogue.json")
    return msgspec.json.decode(path.read_bytes(), type=tuple[CatalogueEntry, ...])


def repositories_of(name: str) -> list[str]:
    """All that a short name may mean; for any other name, only that."""
    entry = entry_called(name)
    return [each.id for each in (*entry.repositories, *entry.gguf)] if entry else [name]


def entry_called(name: str) -> CatalogueEntry | None:
    return next((each for each in catalogue() if each.name == without_affixes(name).lower()), None)


def asked_for(name: str, models: Mapping[str, str]) -> str | None:
    """Like `called`, but a model may also have been asked for by its short name."""
    return next(
        filter(None, (called(each, models) for each in (name, *repositories_of(name)))), None
    )


def unknown_model_advice(asked: str, names: Collection[str]) -> str:
    """What to say after "there is no such model": the nearest of `names` and of the well-known
    models, and how to find others."""
    if known := entry_called(asked):
        return f"`pxd pull {known.name}` downloads it; {others(asked, names)}"
    found = [others(asked, names)] if names else []
    here = {name: name for name in names}
    near = nearest(asked, (each.name for each in catalogue()))
    if absent := [name for name in near if not asked_for(name, here)]:
        found.append(f"`pxd pull NAME` downloads {' or '.join(absent)}")
    words = re.findall(r"[a-z]+|\d[\d.]*b?", without_affixes(asked).rpartition("/")[2].lower())
    found.append(f"`pxd search {' '.join(words[:4]) or 'WORDS'}` searches Hugging Face")
    return "; ".join(found)


def other_files(model: str, node: NodeRecord, *, is_gguf: bool) -> str:
    """Name the pull that gets a model in the other format, which another executor runs."""
    for entry in catalogue():
        sources = (entry.name, *(each.id for each in (*entry.gguf, *entry.repositories)))
        if any(called(source, {model: model}) for source in sources):
            for other in entry.repositories if is_gguf else entry.gguf:
                if other.runs_on(node) or other.is_gguf:
                    return f"`pxd pull {other.id}` gets it for another engine"
    if is_gguf:
        return "`pxd pull OWNER/REPO` with its safetensors gets it for another engine"
    return "`pxd pull OWNER/REPO:Q4_K_M` with a GGUF of it gets it for another engine"
