"""A node's memory use, against `mlx_lm.server`."""

from tests.checks.bench.baselines import mlx_server
from tests.checks.bench.bench import Bench, prompts, say
from tests.checks.bench.nodes import Cluster, cluster

FULL = ("tiny", "100m", "0.6b")
QUICK = ("tiny",)


def run(bench: Bench) -> None:
    for model in (bench.real.name,) if bench.real else QUICK if bench.quick else FULL:
        say(f"    {model}: memory of 1 node, of 2, and of mlx_lm.server")
        directory, layers = bench.model(model), bench.layers(model)
        for count in (1, 2):
            with cluster(bench.new_path("memory"), directory, layers, count) as nodes:
                nodes.generate(prompts("memory", count, 1, 8), 4)
                _report(bench, model, nodes)
        scratch = bench.new_path("memory-peer")
        scratch.mkdir()
        with mlx_server(directory, scratch) as baseline:
            baseline.generate(prompts("memory", 0, 1, 8), 4)
            bench.record(
                f"memory.{model}.baseline", f"{model}, mlx_lm.server", "MiB", baseline.memory()
            )


def _report(bench: Bench, model: str, nodes: Cluster) -> None:
    count = len(nodes.nodes)
    what = f"{model}, {count} node{'s' if count > 1 else ''}, each"
    parts = [node.memory() for node in nodes.nodes]
    for name, index in (("daemon", 0), ("tokenizer and executor", 1)):
        key = f"memory.{model}.{count}.{name}"
        bench.record(key, f"{what}: {name}", "MiB", *(part[index].proportional for part in parts))
        bench.record(
            f"{key}.rss", f"{what}: {name}, RSS", "MiB", *(part[index].resident for part in parts)
        )
