"""pxd's patches to PyTorch and transformers, and the private names that pxd uses from them.

Importing this module imports neither library.
"""

from functools import cache
from typing import Any

from pxd.patches import TRANSFORMERS, Patch, defer_package_init

CHECKED_ON = {"torch": ("2.15.0", "2.16.0"), "transformers": TRANSFORMERS}
PRIVATE_NAMES = (
    "torch:ops.aten._scaled_dot_product_flash_attention_for_cpu",
    "torch.fx.experimental._config:meta_nonzero_assume_all_nonzero",
    "transformers:AutoModelForCausalLM._model_mapping",
    "transformers:PreTrainedModel._from_config",
    "transformers:PreTrainedModel._supports_attention_backend",
)

_DISTRIBUTED = Patch("torch.distributed:is_available")
_DECORATORS = {
    name: Patch(f"torch._dynamo:{name}")
    for name in ("allow_in_graph", "assume_constant_result", "disable")
}
_IS_EXPORTING = Patch("transformers.integrations.hub_kernels:is_torchdynamo_exporting")


def skip_compiler_import() -> None:
    """Keep PyTorch from importing its compiler and its code for several GPUs. Call this before
    transformers is imported.

    Together they take longer to import than all else that this executor needs. transformers uses
    them only to decorate functions, and to find out whether this process works with others.

    Remove this when transformers imports both lazily.
    """
    _DISTRIBUTED.apply(lambda: False)
    defer_package_init("torch._dynamo", **dict.fromkeys(_DECORATORS, _noop_decorator))


def _noop_decorator(function: Any = None, *_: object, **__: object) -> Any:
    """Act as a decorator that does nothing, whether it is used with arguments or without."""
    return function or _noop_decorator


@cache
def disable_third_party_kernels() -> None:
    """Keep transformers from using the kernels of `fla`, `causal_conv1d` and `mamba_ssm`.

    They fail on a CPU, and pxd cannot test them. transformers skips them only while it exports a
    model, so this pretends that an export is running.

    Remove this when transformers has a setting for that.
    """
    _IS_EXPORTING.apply(lambda: True)
