"""All that pxd replaces in PyTorch and in transformers' models, and the private names of theirs
that it uses. Importing this imports neither."""

from functools import cache
from typing import Any

from pxd.patches import TRANSFORMERS, Patch, postpone

CHECKED_ON = {"torch": ("2.13.0", "2.14.1"), "transformers": TRANSFORMERS}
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


def without_compiler() -> None:
    """Keep PyTorch from importing its compiler and its code for several GPUs. Call this before
    transformers is imported.

    Together they take longer to import than all else that this executor needs. transformers uses
    them only to decorate functions, and to find out whether this process works with others.
    """
    _DISTRIBUTED.apply(lambda: False)
    postpone("torch._dynamo", **dict.fromkeys(_DECORATORS, _decorate))


def _decorate(function: Any = None, *_: object, **__: object) -> Any:
    return function or _decorate


@cache
def without_library_kernels() -> None:
    """transformers takes the kernels of `fla`, `causal_conv1d` and `mamba_ssm` wherever they are
    installed, unless it exports a model. They fail on a CPU, and pxd cannot test them."""
    _IS_EXPORTING.apply(lambda: True)
