"""A fourth backend, in NumPy, for Llama and Qwen3 (the demo model). It shows what a backend needs,
and that the contract tests need nothing else."""

from pxd.cluster.executor_kinds import ExecutorKind

KIND = ExecutorKind(package=__name__, title="the toy", needs_torch=False)
