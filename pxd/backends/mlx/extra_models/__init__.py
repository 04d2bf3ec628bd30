"""Runs the language models that mlx-lm lacks, with the code of mlx-vlm.

Images are handled in `vision/`.
"""
