"""Long prompts: on one, two and three nodes, and as coding agents send them.

An agent sends the whole conversation at every turn, and a little more.
"""

import os
import sys
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from scripts.benchmarks.bench import Bench, Load, measure, say
from scripts.benchmarks.client import RandomPrompt
from scripts.benchmarks.nodes import Cluster, cluster

MODEL = "100m"
EXECUTOR = "torch"
"""MLX's prefill is slow on a Linux CPU."""
OFFLOAD = ("--kv-offload", "2")
NODES, LENGTHS = (1, 2, 3), (2000, 8000, 16000)
AGENT, TURN, TURNS = 8000, 200, 4
OUTPUT_TOKENS = 2
STORED_S = 5.0
"""KV offloading is complete once its files have not grown for this long."""


def run(bench: Bench) -> None:
    model = bench.real.name if bench.real else MODEL
    context = bench.config(model, "max_position_embeddings")
    if sys.platform == "linux":
        _nodes(bench, model, [each for each in LENGTHS if each + OUTPUT_TOKENS <= context])
    else:
        bench.skip("long", "several nodes", "only Linux gives each of them a core")
    _agent(bench, model, min(AGENT, context // 2))


def _nodes(bench: Bench, model: str, lengths: list[int]) -> None:
    directory, layers = bench.model(model), bench.layers(model)
    lengths, counts = (lengths[:1], NODES[:2]) if bench.quick else (lengths, NODES)
    start = partial(cluster, options=bench.executor(EXECUTOR), cores=os.cpu_count() or 1)
    with ExitStack() as stack:
        clusters = [
            stack.enter_context(start(bench.new_path("long"), directory, layers, count))
            for count in counts
        ]
        for nodes in clusters:
            _warm_up(nodes)
        for length in lengths:
            say(f"    {model}: a prompt of {length} tokens on {counts} nodes, each on one core")
            key, load = f"long.{length}", Load(length, OUTPUT_TOKENS)
            found = measure(
                key, 3 if length <= AGENT and not bench.quick else 1, 1, load, *clusters
            )
            one, *several = ([result.ttft_s for result in results] for results in found)
            for count, ours in zip(counts[1:], several, strict=True):
                what = f"{model}, {length:,} tokens, {count} nodes vs 1: first token"
                bench.compare(f"{key}.{count}", what, "s", ours, one)


def _agent(bench: Bench, model: str, tokens: int) -> None:
    directory, layers = bench.model(model), bench.layers(model)
    say(f"    {model}: {TURNS} turns of an agent, {tokens} tokens and {TURN} more each, on 1 node")
    scratch, options = bench.new_path("agent"), [*bench.executor(EXECUTOR), *OFFLOAD]
    with cluster(scratch, directory, layers, 1, options=options) as node:
        _warm_up(node)
        first, *later = (_ttft_s(node, tokens + turn * TURN, "agent") for turn in range(TURNS))
        _wait_stored(scratch)
    with cluster(scratch, directory, layers, 1, options=options) as node:
        _warm_up(node)
        again = _ttft_s(node, tokens + TURNS * TURN, "agent")
    what = f"{model}, an agent's next turn vs its first of {tokens:,} tokens"
    bench.compare("long.agent.turn", f"{what}: first token", "s", later, [first] * len(later))
    bench.compare(
        "long.agent.restart", f"{what}, after a restart: first token", "s", [again], [first]
    )


def _warm_up(nodes: Cluster) -> None:
    """Have the head learn the stages' prefill speed."""
    for number in range(3):
        _ttft_s(nodes, 500, f"warm {number}")


def _ttft_s(nodes: Cluster, tokens: int, seed: str) -> float:
    """Equal seeds give prompts that begin alike."""
    return nodes.generate((RandomPrompt(tokens, seed),), OUTPUT_TOKENS).ttft_s


def _wait_stored(scratch: Path) -> None:
    taken, since = -1, time.monotonic()
    while time.monotonic() < since + STORED_S:
        now = sum(file.stat().st_blocks for file in scratch.rglob("kv-offload/*/*"))
        if now != taken:
            taken, since = now, time.monotonic()
        time.sleep(0.2)
