"""Names the files of a LoRA adapter."""

from pathlib import Path

from pxd.models.file_patterns import TOKENIZER_PATTERNS
from pxd.models.template_files import NAMED_TEMPLATES_GLOB

ADAPTER_CONFIG = "adapter_config.json"
# The adapter's weights, as the libraries PEFT and mlx-lm name them.
PEFT_WEIGHTS = "adapter_model.safetensors"
MLX_WEIGHTS = "adapters.safetensors"
TOKENIZER_OVERRIDES = (
    *TOKENIZER_PATTERNS,
    "*token*.json",
    "merges.txt",
    "chat_template*",
    NAMED_TEMPLATES_GLOB,
)
"""Files that an adapter may have in place of the model's."""


ADAPTER_PATTERNS = (ADAPTER_CONFIG, PEFT_WEIGHTS, MLX_WEIGHTS, *TOKENIZER_OVERRIDES)


def list_adapter_files(adapter: Path) -> list[Path]:
    """List the adapter's configuration, weights, tokenizer and templates."""
    paths = {path for name in ADAPTER_PATTERNS for path in adapter.glob(name)}
    return sorted(path for path in paths if path.is_file())
