"""One node beside llama.cpp, with the same GGUF file, so with weights of as many bits."""

import subprocess
import sys

from scripts.benchmarks.bench import Bench, Load, compare_loads, measure, say
from scripts.benchmarks.nodes import cluster
from scripts.benchmarks.peers import llama_cpp

LOADS = ((Load(40, 32), 1, 5), (Load(40, 24), 8, 3), (Load(2000, 2), 1, 2))
"""What to ask for, by how many streams at once, and how often."""


def run(bench: Bench) -> None:
    if bench.gguf is None:
        bench.skip("llama", "llama.cpp", "give it a file with --gguf")
        return
    place, converted = bench.place("llama"), bench.place("converted")
    # As `pxd models use FILE` does, but in advance: until then a node serves another model.
    command = [
        sys.executable,
        "-m",
        "pxd.models.convert.gguf_file",
        str(bench.gguf),
        str(converted),
    ]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    with (
        cluster(place, converted, 1, 1, options=["--executor", "torch"]) as pxd,
        llama_cpp(bench.gguf, bench.models / "llama.cpp", place) as peer,
    ):
        for load, streams, rounds in LOADS:
            key = f"llama.{load.prompt}.{streams}"
            count = 1 if bench.quick else rounds
            ours, theirs = measure(key, count, streams, load, pxd, peer)
            what = f"{load.prompt} tokens, {streams} at once"
            say(f"    {what}")
            compare_loads(bench, key, what, ours, theirs)
