"""Runs a module as if PyTorch were not installed, which an MLX worker does as well.

python -m tests.support.without_torch MODULE [ARGUMENT …]
"""

import runpy
import sys

from pxd.patches import cache_transformers_index, hide_torch

if __name__ == "__main__":
    hide_torch()
    cache_transformers_index()
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
