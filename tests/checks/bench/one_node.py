"""One node against `mlx_lm.server`: time to the first token, per token, and tokens per second."""

from collections.abc import Sequence
from dataclasses import dataclass

from tests.checks.bench.baselines import mlx_server
from tests.checks.bench.bench import Bench, Load, compare_loads, measure, say
from tests.checks.bench.nodes import cluster


@dataclass(frozen=True)
class Measurement:
    model: str
    load: Load
    streams: tuple[int, ...]
    rounds: int


FULL = (
    Measurement("tiny", Load(64, 64), (1, 4, 8, 16), 5),
    Measurement("100m", Load(12, 12), (1, 4, 8, 16), 3),
    Measurement("0.6b", Load(16, 8), (1,), 2),
)
QUICK = (
    Measurement("tiny", Load(32, 32), (1, 8), 3),
    Measurement("100m", Load(12, 8), (1, 8), 2),
)


def run(bench: Bench) -> None:
    measurements: Sequence[Measurement] = QUICK if bench.quick else FULL
    if bench.real:
        measurements = [
            Measurement(bench.real.name, Load(128, 32), (1, 8), 2 if bench.quick else 5)
        ]
    for wanted in measurements:
        say(f"    {wanted.model}: pxd and mlx_lm.server, {wanted.rounds} rounds")
        directory = bench.model(wanted.model)
        layers = bench.layers(wanted.model)
        scratch = bench.new_path(f"one-{wanted.model}")
        with (
            cluster(scratch, directory, layers, 1) as pxd,
            mlx_server(directory, scratch) as baseline,
        ):
            for streams in wanted.streams:
                key = f"one.{wanted.model}.{streams}"
                ours, theirs = measure(key, wanted.rounds, streams, wanted.load, pxd, baseline)
                compare_loads(bench, key, f"{wanted.model}, {streams} at once", ours, theirs)
