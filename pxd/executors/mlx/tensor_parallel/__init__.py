"""Tensor parallelism on MLX: shards a stage's weights among the ranks of a group, and connects the
ranks.
"""
