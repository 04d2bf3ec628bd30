"""Names the small files of a model's directory."""

from collections.abc import Iterator
from pathlib import Path

from pxd.models.template_files import NAMED_TEMPLATES_GLOB

METADATA_PATTERNS = (
    "*.json",
    "*.jinja",
    "*.txt",
    "*.model",
    "*.tiktoken",
    NAMED_TEMPLATES_GLOB,
    "*_Pooling/config.json",
    "*_Dense/config.json",
    "*_Dense/model.safetensors",
)
"""Configuration and tokenizers, in all their forms, and the small modules of sentence-transformers.
No *.py: other nodes' code never comes here."""
NEEDED_PATTERNS = (
    "config.json",
    "generation_config.json",
    "model.safetensors.index.json",
    "hf_quant_config.json",
    "quant_config.json",
    "quantize_config.json",
    "quantization_config.json",
    "*processor_config.json",
    "chat_template.json",
    "chat_template.jinja",
    "tokenizer.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "added_tokens.json",
    "vocab.json",
    "vocab.txt",
    "merges.txt",
    "tekken.json",
    "tokenizer.model",
    "spiece.model",
    "spm.model",
    "sentencepiece*.model",
    "tiktoken.model",
    "*.tiktoken",
    "modules.json",
    "config_sentence_transformers.json",
    "sentence_*_config.json",
)
"""The small files at the top of a directory that engines and tokenizers read. Other members get no
others from a user's folder, which may also hold notes and training data."""
TOKENIZER_PATTERNS = ("tokenizer.*", "vocab.*", "tekken.json", "*.model", "*.tiktoken", "*.bpe")
"""Every model directory with a tokenizer has at least one of these."""
MAX_METADATA_BYTES = 256 << 20
"""The limit for all those files and all headers together."""
MAX_FILES = 4096


def metadata_files(directory: Path) -> Iterator[Path]:
    paths = {path for pattern in METADATA_PATTERNS for path in directory.glob(pattern)}
    return (path for path in sorted(paths) if path.is_file())
