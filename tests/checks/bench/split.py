"""Two and three nodes against one, and against `mlx.launch`'s pipeline over MLX's ring."""

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from tests.checks.bench import models
from tests.checks.bench.baselines import Baseline, mlx_launch
from tests.checks.bench.bench import (
    Bench,
    Load,
    Server,
    alternate,
    compare_loads,
    measure,
    prompts,
    say,
)
from tests.checks.bench.nodes import Cluster, cluster
from tests.support.errors import BenchError

FORWARD_TIMEOUT_S = 300.0
LONGER = 3
"""Outputs are this much longer where streams are compared, to reach a steady state."""


def run(bench: Bench) -> None:
    if bench.real:
        counts, rounds = ((1, 2), 2) if bench.quick else ((1, 2, 3), 5)
        _compare_splits(bench, bench.real.name, counts, Load(128, 32), rounds=rounds)
    elif bench.quick:
        _compare_splits(bench, "tiny", (1, 2), Load(32, 32), rounds=3)
        _compare_splits(bench, "100m", (2,), Load(8, 8), rounds=2)
    else:
        _compare_splits(bench, "tiny", (1, 2, 3), Load(32, 64), rounds=5)
        _compare_splits(bench, "100m", (1, 2, 3), Load(8, 16), rounds=3)
        _compare_splits(bench, "0.6b", (2,), Load(8, 8), rounds=3)


def _compare_splits(
    bench: Bench, model: str, counts: tuple[int, ...], load: Load, *, rounds: int
) -> None:
    # mlx_lm pipelines only a few architectures, and not the bundled model's.
    pipelined = not bench.real and models.SHAPES[model].config
    peer = " and mlx.launch" if pipelined else ""
    say(f"    {model}: {', '.join(map(str, counts))} nodes{peer}, {rounds} rounds")
    directory, layers = bench.model(model), bench.layers(model)
    with ExitStack() as stack:
        clusters = {
            count: stack.enter_context(
                cluster(
                    bench.new_path(f"split-{count}"),
                    directory,
                    layers,
                    count,
                    options=bench.executor(),
                )
            )
            for count in counts
        }
        baseline: Baseline | None = None
        if pipelined:
            baseline = stack.enter_context(mlx_launch(directory, bench.root))
        for streams in (1, 8) if model != "0.6b" else (1,):
            _at_once(bench, model, clusters, baseline, streams, load, rounds)
        if 2 in counts and model != "0.6b":
            _more_streams(bench, model, clusters[2], load, rounds)
        if model == "tiny":
            _overhead(bench, directory, layers, clusters[2], rounds)


def _at_once(
    bench: Bench,
    model: str,
    clusters: dict[int, Cluster],
    baseline: Baseline | None,
    streams: int,
    load: Load,
    rounds: int,
) -> None:
    servers: list[Server] = [*clusters.values(), *([baseline] if baseline else [])]
    key = f"split.{model}.{streams}"
    taken = measure(key, rounds, streams, load, *servers)
    results = dict(zip([*clusters, 0], taken, strict=False))
    at_once = f"{model}, {streams} at once"
    for count in clusters:
        if count > 1 and 1 in clusters:
            what = f"{at_once}, {count} nodes vs 1"
            compare_loads(bench, f"{key}.{count}", what, results[count], results[1])
    if baseline:
        kind = f"split.{model}.launch" if streams == 1 else f"split.{model}.{streams}.launch"
        what = f"{at_once}, 2 nodes vs mlx.launch"
        compare_loads(bench, kind, what, results[2], results[0])


def _more_streams(bench: Bench, model: str, two: Cluster, load: Load, rounds: int) -> None:
    key = f"split.{model}.2.streams"
    output = LONGER * load.output
    many, one = alternate(
        rounds,
        lambda n: two.generate(prompts(f"{key} many", n, 8, load.prompt), output).tokens_per_s,
        lambda n: two.generate(prompts(f"{key} one", n, 1, load.prompt), output).tokens_per_s,
    )
    what = f"{model}, 2 nodes, 8 at once vs 1: all together"
    bench.compare(key, what, "tokens/s", many, one, more_is_better=True)


def _overhead(bench: Bench, directory: Path, layers: int, two: Cluster, rounds: int) -> None:
    """What a token takes over two nodes, less what the same two stages take without pxd."""
    prompt, output = 32, 64
    cut = two.stages[0][1]
    with_pxd, alone = alternate(
        rounds,
        lambda n: 1e3 * two.generate(prompts("overhead", n, 1, prompt), output).token_s,
        lambda _: 1e3 * _forward_s(directory, layers, cut, prompt, output),
    )
    beyond = [a - b for a, b in zip(with_pxd, alone, strict=True)]
    bench.record("split.tiny.forward", "tiny, both forward passes alone: per token", "ms", *alone)
    what = "tiny, 2 nodes, beyond the forward passes: per token"
    bench.record("split.tiny.overhead", what, "ms", *beyond)


def _forward_s(directory: Path, layers: int, cut: int, prompt: int, output: int) -> float:
    arguments = [str(directory), *map(str, (layers, cut, prompt, output))]
    command = [sys.executable, "-m", "tests.checks.bench.forward", *arguments]
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=FORWARD_TIMEOUT_S, check=False
    )
    if done.returncode:
        raise BenchError(f"the forward passes alone: {done.stderr[-2000:]}")
    return float(done.stdout)
