"""Finds out whether a stage can decode in batches, and verify draft tokens.

Some models' code does not work with mlx-lm's left-padded batch caches: it fails, combines masks
with the wrong dimension, or silently computes wrong values. The reference is one request, token by
token, as in `mlx_lm.generate_step`.

A stage that fails either check runs without that feature. To tell an error from rounding noise, the
validator also runs a pass in which the cached values are perturbed by their last bit.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

import mlx.core as mx
from mlx.utils import tree_map

from pxd.backends.mlx.cache.kv_cache import MlxKVCache
from pxd.backends.mlx.runner import MlxRunner
from pxd.backends.mlx.stage import MlxStage
from pxd.executors.protocol import DEFAULT_SCRATCH_BYTES
from pxd.scheduler.capabilities import Capabilities
from pxd.settings import FastPathName
from pxd.worker.checks.cached_results import check_once
from pxd.worker.checks.fast_paths import try_fast_path
from pxd.worker.checks.validate import TOLERANCE, TOLERANCE_FLOAT32, Forward, Validator
from pxd.worker.runner import CacheSpec, ForwardBatch, ForwardOutput

log = logging.getLogger(__name__)


def supports_batches(stage: MlxStage, dtype: mx.Dtype) -> bool:
    """Whether requests of different lengths get the same results in a batch as alone."""
    if _has_block_sparse_attention(stage) or not getattr(stage.model, "can_batch", True):
        log.info("requests will decode one by one: padding would change what they attend to")
        return False
    return _validate_fast_path(Validator.check_batched_decoding, stage, dtype, "batched-decode")


def supports_speculation(stage: MlxStage, dtype: mx.Dtype) -> bool:
    """Whether several tokens in one pass get the same results as one by one."""
    return _validate_fast_path(Validator.check_draft_tokens, stage, dtype, "mlx-speculation")


def _validate_fast_path(
    check: Callable[[Validator, Forward], None],
    stage: MlxStage,
    dtype: mx.Dtype,
    name: FastPathName,
) -> bool:
    """Validate the fast path `name` with `check`, and return whether it may be used."""
    spec = CacheSpec(Capabilities())
    kv_cache = MlxKVCache(stage, dtype, spec, enforce_capacity=False)
    runner = MlxRunner(stage, dtype, kv_cache, DEFAULT_SCRATCH_BYTES, batch_decodes=True)
    tolerance = TOLERANCE_FLOAT32 if dtype == mx.float32 else TOLERANCE
    validate = partial(
        check, Validator(runner, tolerance), partial(_forward_perturbed, runner, dtype)
    )
    # `check_once` skips a check that an earlier load of this stage has passed.
    return try_fast_path(name, partial(check_once, name, validate))


def _forward_perturbed(runner: MlxRunner, dtype: mx.Dtype, batch: ForwardBatch) -> ForwardOutput:
    """Run a batch after moving each float in its caches by about its last bit in `dtype`."""

    def perturb(value: Any) -> Any:
        if not isinstance(value, mx.array) or not mx.issubdtype(value.dtype, mx.floating):
            return value
        # A random +1 or -1 for each element.
        signs = 2 * mx.random.bernoulli(shape=value.shape, key=mx.random.key(0)) - 1
        return (value * (1 + signs * mx.finfo(dtype).eps)).astype(value.dtype)

    for row in batch.rows:
        if row.position == 0:
            continue  # Its caches are still empty.
        for cache in runner.kv_cache.unbatch_request(row.request_id):
            cache.state = tree_map(perturb, cache.state)
    return runner.forward(batch)


def _has_block_sparse_attention(stage: MlxStage) -> bool:
    """Whether attention selects blocks of a cache by position, which padding would shift.

    That error shows only in contexts too long for validation.
    """
    modules = (module for layer in stage.active_layers for module in layer.modules())
    return any(getattr(module, "index_block_size", None) for module in modules)
