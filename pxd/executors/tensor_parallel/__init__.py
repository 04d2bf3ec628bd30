"""Tensor parallelism: several executors, the ranks of a group, run one stage together."""
