"""The MLX backend, on mlx-lm."""

from pxd.executors.mlx.patches import import_mlx_lm

import_mlx_lm()
