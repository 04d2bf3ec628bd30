"""Checks that a draft model and its target model have compatible vocabularies."""

import hashlib
from pathlib import Path

from pxd.models.config import ModelConfig, read_json
from pxd.models.errors import ModelError
from pxd.models.gguf.directory import is_gguf, read_model, typed
from pxd.models.manifest import TOKENIZERS

MAX_TOKENIZER_BYTES = 256 << 20


def shares_vocabulary(model: Path, draft: Path) -> bool:
    """Whether all tokens of `draft` are tokens of `model`. Blocks. Raises `ModelError`."""
    own, others = ModelConfig.read(draft).vocabulary, ModelConfig.read(model).vocabulary
    # A model may sample ids that its tokenizer does not have.
    if own is None or others is None or own > others:
        return False
    return _tokens(draft).items() <= _tokens(model).items()


def _tokens(directory: Path) -> dict[int, str]:
    """The text of each token, in the tokenizer's own writing."""
    if is_gguf(directory):
        return dict(enumerate(typed(read_model(directory), "tokenizer.ggml.tokens", list[str])))
    path = directory / "tokenizer.json"
    if not path.exists():
        # Other formats are compared as they are.
        files = {file for pattern in TOKENIZERS for file in directory.glob(pattern)}
        digests = sorted(hashlib.sha256(file.read_bytes()).hexdigest() for file in files)
        return dict(enumerate(digests))
    content = read_json(path, MAX_TOKENIZER_BYTES)
    try:
        vocabulary = content["model"]["vocab"]
        if isinstance(vocabulary, list):
            vocabulary = {text: token for token, (text, _) in enumerate(vocabulary)}
        found = {token: text for text, token in vocabulary.items()}
        return found | {each["id"]: each["content"] for each in content["added_tokens"]}
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise ModelError(f"{path} has no vocabulary that pxd can read") from error
