"""Names what transformers raises for a configuration that it cannot read."""

from huggingface_hub.errors import StrictDataclassError

CONFIG_PARSE_ERRORS = (
    ValueError, KeyError, TypeError, AttributeError, ArithmeticError, OSError, RecursionError,
    StrictDataclassError,
)  # fmt: skip
