"""Tells the executors' contract tests that `scripts/check gpu` runs them on a GPU."""

import os

ENV_VAR = "CONTRACT_ON_GPU"
KIND = os.environ.get(ENV_VAR, "")
"""The only kind of executor to test; empty in a usual run."""
