"""Runs safetensors models on MLX, with the model code of mlx-lm and mlx-vlm.

`loader.py` builds a stage, and `runner.py` runs its batches.
"""

from pxd.backends.mlx.patches import import_mlx_lm

# This must precede any other import of mlx-lm, which would change the limit on open files.
import_mlx_lm()
