"""An agent fills the context of the guide's MLX models at their real sizes, beside mlx-lm.

MLX's graphs and allocator are real, but its kernels are priced instead of run. So the seconds are
estimates of a GPU's time, without the host's: use them as ratios. It needs x86-64 Linux, g++ and
nm, and depends on MLX's private symbols. Run it when the pin of MLX, mlx-lm or mlx-vlm
moves. Of the models that mlx-vlm runs, it judges only the memory, and that subagents are batched.
"""

import argparse
import gc
import sys
from importlib.metadata import version
from pathlib import Path

from pxd.patches import hide_torch
from tests.checks.mlx_full_size.priced_mlx import PricedGpu

HOMES = (
    "m4-16=qwen3.5:9b",
    "m4-16,m4-16=qwen3.5:9b",
    "m4-pro-24=gemma4:26b",
    "m4-16,m4-24=gemma4:26b",
    "m4-pro-48=qwen3.6:35b",
    "m5-pro-48=qwen3.6:35b",
    "m4-16,m4-24=qwen3.6:35b",
    "m4-16,m4-16,m4-16=qwen3.6:35b",
    "m4-16=qwen4",
    "m4-pro-24,m4-pro-48=qwen4_moe",
    "m4-max-128=qwen3.8-flash-next",
)


def main() -> int:
    parser = argparse.ArgumentParser("scripts/check mlx_full_size", description=__doc__)
    parser.add_argument("homes", nargs="*", default=HOMES, metavar="MACHINE,...=MODEL")
    homes = parser.parse_args().homes
    directory = Path(sys.prefix, f"priced-mlx-{version('mlx')}")
    directory.mkdir(exist_ok=True)
    hide_torch()
    gpu = PricedGpu(directory)
    # mlx-lm looks for Metal when it is imported.
    from tests.checks.mlx_full_size.agent import HEADER, check_home

    print(HEADER)
    faults = []
    for home in homes:
        machines, _, model = home.partition("=")
        faults += (f"{home}: {fault}" for fault in check_home(gpu, machines.split(","), model))
        gc.unfreeze()
        gc.collect()
    print("\n".join(faults) or "All held.")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
