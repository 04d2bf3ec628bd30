"""Checks the advertised context of random clusters: `python -m tests.serving.random_clusters 50`.

Leader, scheduler and executors are real, the models tiny, network and time virtual. Each cluster
is checked again after another model has come, and after a machine has died.
"""

import argparse
import json
import logging
import random
import tempfile
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import msgspec
import pytest
import trio

from pxd.admin.status.view import model_views
from pxd.api_types.status import ModelView
from pxd.cluster.model_spec import ModelSpec
from pxd.cluster.plans import Plan
from pxd.cluster.records import Device
from pxd.executors.protocol import (
    CacheSize,
    LoadSpec,
    ModelDescription,
    StageInfo,
)
from pxd.model_options import DEFAULT_VARIANT, ModelOptions, ModelVariant
from pxd.planning.capacity import StageSizes
from pxd.planning.working_memory import working_bytes
from pxd.serving.leader.describer import Describer
from pxd.serving.leader.loop import Leader as LeaderLoop
from pxd.serving.model_manager.specs import combine_costs
from pxd.serving.requests.generation import ContextExceeded, Generation, Sampling
from pxd.worker.backend import Backend
from tests.serving.conftest import inline_clock
from tests.serving.harness import VOCABULARY, ArithmeticExecutor, ServingCluster, ServingNode
from tests.serving.views import choose, configure
from tests.support.tiny_models import make_in_process
from tests.support.torch_models import make_torch_model

ARCHITECTURES = (
    *("llama", "qwen3", "qwen3_moe", "deepseek_v3"),
    *("gemma3_text", "gpt_oss", "qwen3_5", "qwen3_next", "nemotron_h", "lfm2"),
)
"""The second line has those with state: sliding windows or recurrent layers."""
SETTLES_S = 20.0


class RealExecutor(ArithmeticExecutor):
    """An engine in this process."""

    def __init__(self, node: ServingNode, models: "Models") -> None:
        super().__init__(node)
        self._models, self.engine = models, Backend(models.kind).engine()

    async def load(self, spec: LoadSpec, progress: object) -> StageInfo:
        path = self._models.directory / Path(spec.path).name
        return self.engine.load(msgspec.structs.replace(spec, path=str(path)), lambda _: None)

    async def resize(self, kv_bytes: int, attention_bytes: int = 0) -> CacheSize:
        return self.engine.resize(kv_bytes, attention_bytes)


class Models:
    """A `ModelSpecs` for the models in `directory`, as one kind of executor sees them."""

    def __init__(self, directory: Path, kind: str) -> None:
        self.directory, self.kind = directory, kind
        self._described: dict[tuple[str, ModelVariant], ModelDescription] = {}

    async def describe(
        self, name: str, variant: ModelVariant = DEFAULT_VARIANT
    ) -> ModelDescription:
        if (name, variant) not in self._described:
            found = Backend(self.kind).describe(self.directory / name, variant)
            self._described[name, variant] = found
        return self._described[name, variant]

    async def spec(self, name: str, options: ModelOptions, *_: object) -> ModelSpec:
        own = await self.describe(name)
        cost = combine_costs(await self.describe(name, options.variant(own.context)), None)
        return ModelSpec(revision="f", context=own.context, cost=cost)

    def holders(self, name: str) -> list[str]:
        return []


def make_model(architecture: str, directory: Path, context: int) -> None:
    # Both executors must read the files.
    make = make_in_process if architecture == "gpt_oss" else make_torch_model
    file = make(architecture, directory / architecture) / "config.json"
    config = json.loads(file.read_text())
    config.get("text_config", config)["max_position_embeddings"] = context
    file.write_text(json.dumps(config))


class RandomCluster(ServingCluster):
    """Node a leads, and is the ingress."""

    async def publish_plan(self, plan: Plan) -> None:
        for name, node in self.nodes.items():
            if self.members[name].is_live:
                node.take(plan)

    def serve(self, name: str, context: int) -> None:
        for node in self.nodes.values():
            configure(node.view, name, {"context": context or None})
            choose(node.view, *node.view.choice.names, name)
        self.update("a")

    async def check(self) -> list[ModelView]:
        """Try the context of each served model, once nothing changes any more."""
        await trio.sleep(SETTLES_S)
        node = self.nodes["a"]
        views = model_views(node.view.plan, self.members)
        for view in views:
            assert view.state in ("serving", "no_memory"), view
            if view.state == "no_memory":
                assert view.context == 0, view
                continue
            if view.pipelines and view.options.context:
                assert view.context == view.options.context, view
            assert await _output_tokens(node, view.name, view.context - 16) == 16, view
            for length in (view.context, view.context + 1):
                with pytest.raises(ContextExceeded, match=f"length is {view.context} tokens"):
                    await _output_tokens(node, view.name, length)
        return views


async def _output_tokens(node: ServingNode, model: str, length: int) -> int:
    prompt = tuple(random.Random(length).choices(range(VOCABULARY - 1), k=length))
    generation = Generation(max_tokens=16, sampling=Sampling(temperature=0), ignore_eos=True)
    async with await node.ingress.generate(model, prompt, generation) as stream:
        count = sum([delta.tokens async for delta in stream])
    assert not stream.recoveries
    return count


async def check_cluster(
    seed: int, directory: Path, patch: pytest.MonkeyPatch
) -> list[list[ModelView]]:
    """Return what was served at each check."""
    patch.setattr("pxd.planning.context.MIN_CONTEXT", 256)  # Short prompts save time.
    rng = random.Random(seed)
    names = rng.sample(ARCHITECTURES, 2)
    contexts = [rng.randrange(600, 1400) for _ in names]
    for name, context in zip(names, contexts, strict=True):
        make_model(name, directory, context)
    sources = [Models(directory, kind) for kind in ("mlx", "torch")]
    kinds = rng.sample(sources, rng.randint(1, 2))
    cluster = RandomCluster(*"abcd"[: rng.randint(1, 4)])
    needed = max(1, len(cluster.nodes) - rng.randint(0, 1))
    async with cluster.running(), trio.open_nursery() as nursery:
        for name, node in cluster.nodes.items():
            models = rng.choice(kinds)
            node.executor_type = partial(RealExecutor, models=models)
            devices = (Device(tflops=1.0),) * rng.choice((1, 1, 2))
            cluster.update(name, devices=devices, software=models.kind)
            if name == "a":
                node.view._gossip.leader_term = 1
                sync = SimpleNamespace(
                    publish=cluster.publish_plan, fetch_diverged=AsyncMock(return_value=())
                )
                planner = LeaderLoop(node.network, node.view, models, sync)  # type: ignore[arg-type]
            else:
                Describer(node.network, node.view, models)  # type: ignore[arg-type]
        found: list[list[ModelView]] = []
        for name, context in zip(names, contexts, strict=True):
            # Memory is near what the weights need. The second model takes KV from the first.
            cost = (await sources[0].spec(name, ModelOptions())).cost
            tokens = rng.randrange(0, 400) if found else rng.randrange(300, 900)
            size = cost.total_bytes + StageSizes(cost, tokens).min_kv_bytes(0, cost.layers)
            for node, member in cluster.members.items():
                devices = member.record.devices
                more = int(size / needed * rng.uniform(0.8, 1.4) / len(devices))
                offer = devices[0].offer + more + working_bytes(cost)
                cluster.update(node, devices=(Device(tflops=1.0, offer=offer),) * len(devices))
            cluster.serve(name, rng.choice((0, 0, 0, rng.randrange(256, context))))
            if not found:
                nursery.start_soon(planner.run)
            found.append(await cluster.check())
        if len(cluster.nodes) > 1:
            await cluster.kill(rng.choice([*cluster.nodes][1:]))
            found.append(await cluster.check())
        nursery.cancel_scope.cancel()
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("count", type=int, help="how many clusters")
    parser.add_argument("--first", type=int, default=0, help="the seed of the first")
    arguments = parser.parse_args()
    logging.basicConfig(level=logging.ERROR)
    for seed in range(arguments.first, arguments.first + arguments.count):
        with pytest.MonkeyPatch.context() as patch, tempfile.TemporaryDirectory() as directory:
            found = trio.run(check_cluster, seed, Path(directory), patch, clock=inline_clock(patch))
        words = (
            ", ".join(
                f"{view.name} {view.context}/{view.max_context} {[*map(len, view.pipelines)]}"
                for view in views
            )
            for views in found
        )
        print(f"{seed}: {' | '.join(words)}", flush=True)


if __name__ == "__main__":
    main()
