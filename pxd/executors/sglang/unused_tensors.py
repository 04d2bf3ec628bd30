"""Refuses a checkpoint if SGLang silently skips some of its tensors."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch.utils._pytree import tree_leaves

from pxd.executors.checkpoints import check_tensors, listed
from pxd.executors.protocol import ExecutorError
from pxd.models.describe import Checkpoint
from pxd.planning.cost.tensors import EMBEDDING


@contextmanager
def refusing_unused(checkpoint: Checkpoint, start: int, end: int) -> Iterator[None]:
    """Watch SGLang load layers [start, end). Raises `ExecutorError` if it skips their tensors."""

    def matters(name: str) -> bool:
        if checkpoint.is_left_out(name):
            return False
        if (layer := checkpoint.layer_of(name)) is not None:
            return start <= layer < end
        # A tied `lm_head` is skipped with reason, and the embedding by all stages but the first.
        known = name.endswith("lm_head.weight") or EMBEDDING.search(name)
        return end == checkpoint.layers and not known

    with _untouched() as names:
        try:
            yield
        except ExecutorError as error:
            if skipped := listed([*filter(matters, names)]):
                raise ExecutorError(f"{error}; it has {skipped}, which SGLang skips") from error
            raise
    check_tensors("SGLang", checkpoint, misshapen=(), lacking=(), unused=[*filter(matters, names)])


@contextmanager
def _untouched() -> Iterator[set[str]]:
    """Yield a set that ends up with the names of the tensors that no operation has touched."""
    from sglang.srt.model_loader.loader import DefaultModelLoader

    unused: set[str] = set()
    read = DefaultModelLoader._get_all_weights

    class Watched(torch.Tensor):
        @classmethod
        def __torch_function__(
            cls, run: Any, _types: Any, args: Any = (), kwargs: Any = None
        ) -> Any:
            for argument in tree_leaves((args, kwargs)):
                if isinstance(argument, cls):
                    unused.discard(argument.stored_as)
            with torch._C.DisableTorchFunctionSubclass():
                return run(*args, **(kwargs or {}))

    def watched(*args: Any, **kwargs: Any) -> Iterator[tuple[str, torch.Tensor]]:
        for name, tensor in read(*args, **kwargs):
            # GPTQ writes biases of zeros for layers that have none.
            if not name.endswith(".bias") or tensor.any():
                unused.add(name)
            made = tensor.as_subclass(Watched)
            made.stored_as = name
            yield name, made

    DefaultModelLoader._get_all_weights = watched
    try:
        yield unused
    finally:
        DefaultModelLoader._get_all_weights = read
