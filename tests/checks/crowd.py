"""Serve a crowd on whole nodes with simulated GPUs, in virtual time. Exits 1 after any fault.

The throughput is compared with the limit that a perfect scheduler would reach with the same layers
and request slots; tests/simulation/throughput_limit.py explains it.

scripts/check crowd glm                a row of the table in docs/benchmarks.md; takes minutes
scripts/check crowd glm --parallel 0   the same without `pxd set --parallel`
scripts/check crowd llama --machines '8*rtx-3090:64' --users 20
"""

import argparse
import os
import sys
import tempfile
from pathlib import Path

import msgspec
import pytest

from tests.models.fake_hub import local_hub
from tests.simulation.crowd import Crowd, Figures, Lab

CROWDS = {
    "glm": Crowd("12*m4-pro-48", "glm-5.3-flash", parallel=40, measured_s=180),
    "qwen": Crowd("8*m4-pro-48", "qwen3.5:122b", replicas=2, warm_s=60, measured_s=120),
    "llama": Crowd("5*rtx-5090:64,2*rtx-4090:64", "llama3.3:70b", measured_s=40),
}


def _play(crowd: Crowd, root: Path) -> Figures:
    patch = pytest.MonkeyPatch()
    patch.setenv("HOME", str(root))
    patch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(root / "cache"))
    with local_hub({}, patch) as hub:
        lab = Lab(crowd, root, hub)
        lab.set_up()
        return lab.measure()


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="scripts/check crowd",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        argument_default=argparse.SUPPRESS,
    )
    parser.add_argument("name", choices=CROWDS)
    for field in msgspec.structs.fields(Crowd):
        parser.add_argument(f"--{field.name.replace('_', '-')}", type=field.type)
    options = vars(parser.parse_args())
    if os.environ.get("PYTHONHASHSEED") != "0":  # The order of sets must repeat.
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    crowd = msgspec.structs.replace(CROWDS[options.pop("name")], **options)
    with tempfile.TemporaryDirectory() as directory:
        figures = _play(crowd, Path(directory))
    print(f"Simulated: {crowd.model} on {crowd.machines}, {crowd.users} users")
    print(f"{figures.tokens_per_s:.1f} tokens/s, first token after {figures.first_token_s:.1f} s")
    if limit := figures.limit_tokens_per_s:
        share = figures.tokens_per_s / limit
        print(f"That is {share:.2f} of the limit of these layers and slots, {limit:.1f} tokens/s")
    for num_stages, num_requests in figures.pipelines:
        print(f"A pipeline of {num_stages} stages runs {num_requests} requests at once")
    for fault in figures.faults:
        print(f"FAILED: {fault}")
    sys.stdout.flush()
    os._exit(1 if figures.faults else 0)  # The daemons' coroutines must not be finalized.


if __name__ == "__main__":
    main()
