"""Names what transformers raises for a configuration that it cannot read."""

from huggingface_hub.errors import StrictDataclassError

UNREADABLE = (
    ValueError, KeyError, TypeError, AttributeError, ArithmeticError, OSError, RecursionError,
    StrictDataclassError,
)  # fmt: skip
