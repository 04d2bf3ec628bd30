"""Presents a local GGUF model as a Hugging Face model directory, which the rest of pxd expects.

The directory has symbolic links to the weights, and small JSON files (config.json and others) that
are generated from the GGUF header. They are only for pxd. llama.cpp reads the header itself, so no
architecture is refused here.

Throughout, `source_path` is what the user named: a GGUF file, the first part of a split one, or an
Ollama manifest, which lists a GGUF file and its settings. A metadata key with a leading dot is
relative to the architecture: ".block_count" may mean "llama.block_count".
"""

import hashlib
import json
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec

from pxd.models.config import MAX_CONFIG_BYTES, MAX_LAYERS, Config, ModelConfig
from pxd.models.errors import ModelError
from pxd.models.gguf.directory import (
    MMPROJ,
    auxiliary_kind,
    is_projector_for,
    part_file_names,
    read_metadata_value,
)
from pxd.models.gguf.file_names import (
    find_gguf_parts,
    find_projectors,
    read_ollama_layers,
    resolve_gguf_path,
)
from pxd.models.gguf.modelfile import build_generation_config
from pxd.models.gguf.special_tokens import read_special_tokens
from pxd.models.store.chunks import BOOKKEEPING_DIR
from pxd.models.store.disk_space import disk_error
from pxd.models.template_files import DEFAULT_TEMPLATE, TOKENIZER_CONFIG
from pxd.weights.gguf import GgufHeader, read_header, read_parts

_PositiveInt = Annotated[int, msgspec.Meta(ge=1)]
_POOLINGS = {0: "mean", 1: "mean", 2: "cls", 3: "lasttoken"}
"""The pooling mode for each of llama.cpp's pooling types. Type 0 is no pooling, but clients need
one vector per text, so it becomes the mean."""
_RANK_POOLING = 4
_MAX_TEMPLATES = 16
_ENCODER_ARCHITECTURES = ("gemma-embedding", "llama-embed", "t5encoder")
"""Their files need not say that attention is bidirectional."""


class _Contents(NamedTuple):
    """A directory's small files and link targets, by their names in the directory."""

    texts: dict[str, str]
    links: dict[str, str]


def write_directory(source_path: Path, target: Path) -> None:
    """Fill the new or empty directory `target`. Raises `ModelError` and `OSError`."""
    _write(_current_contents(source_path), target)


def ensure_linked_directory(source_path: Path, root: Path) -> Path:
    """Return the model's directory below `root`, and create it if necessary. Raises
    `ModelError`."""
    contents = _current_contents(source_path)
    # The name is a hash of the contents, so an existing directory never needs an update.
    directory = root / hashlib.sha256(ascii(contents).encode()).hexdigest()[:16]
    try:
        if not directory.is_dir():
            root.mkdir(parents=True, exist_ok=True)
            # Fill and then rename, so that nobody sees a half-written directory.
            staging = Path(tempfile.mkdtemp(dir=root))
            try:
                _write(contents, staging)
                staging.rename(directory)
            finally:
                shutil.rmtree(staging, ignore_errors=True)
    except OSError as error:
        if not os.path.isdir(directory):  # Otherwise, another thread was faster.
            raise disk_error(source_path.name, error) from error
    return directory


@contextmanager
def temporary_model_directory(source_path: Path) -> Iterator[Path]:
    """Yield a model directory for a GGUF file, and delete it afterward. Raises `ModelError`."""
    with tempfile.TemporaryDirectory(prefix="pxd-") as root:
        yield ensure_linked_directory(source_path, Path(root))


def why_unusable(source: str) -> str:
    """Return what is wrong with the header of a GGUF file, or with Ollama's manifest of one. Empty
    if nothing is, and for any other source."""
    try:
        if os.path.isabs(source) and os.path.isfile(source):
            _current_contents(Path(source))
    except ModelError as error:
        return str(error)
    return ""


def _write(contents: _Contents, target: Path) -> None:
    # This marks the directory as pxd's own. In any other, links that lead outside are refused.
    (target / BOOKKEEPING_DIR).mkdir(parents=True)
    for name, text in contents.texts.items():
        (target / name).parent.mkdir(exist_ok=True)
        (target / name).write_text(text, encoding="utf-8")
    for name, path in contents.links.items():
        (target / name).symlink_to(path)


def _current_contents(source_path: Path) -> _Contents:
    """Return what the directory must hold. The result is cached until an input file changes."""
    # The "layers" of an Ollama manifest are files, as in a container image.
    paths = (
        source_path,
        *read_ollama_layers(source_path).values(),
        *find_gguf_parts(resolve_gguf_path(source_path)),
        *find_projectors(source_path),
    )
    stamps = []
    for path in paths:
        with suppress(OSError):  # A missing file is reported when it is read.
            stat = path.stat()
            stamps.append((os.path.realpath(path), stat.st_ino, stat.st_size, stat.st_ctime_ns))
    return _build_contents(source_path, tuple(stamps))


@lru_cache(maxsize=64)
def _build_contents(source_path: Path, _stamps: object) -> _Contents:
    """Read the headers and generate the contents. `_stamps` serves only as part of the cache
    key."""
    parts = find_gguf_parts(resolve_gguf_path(source_path))
    header = read_parts(parts)
    texts = generate_metadata_files(source_path, header)
    links = dict(zip(part_file_names(len(parts)), parts, strict=True))
    if projector := _find_projector(source_path, header.setting("embedding_length")):
        links[MMPROJ] = projector
    return _Contents(texts, {name: os.path.realpath(path) for name, path in links.items()})


def generate_metadata_files(source_path: Path, header: GgufHeader) -> dict[str, str]:
    """Return the small files of a model's directory, by name. Raises `ModelError`."""
    try:
        config = _build_config(header)
        settings = {
            "config.json": config,
            **_tokenizer_and_generation_files(source_path, header),
            **_pooling_files(header, config),
        }
        texts = {name: json.dumps(content) for name, content in settings.items()}
        if max(map(len, texts.values())) > MAX_CONFIG_BYTES:
            raise ModelError(f"its templates and settings have over {MAX_CONFIG_BYTES} bytes")
    except ModelError as error:
        raise ModelError(f"{source_path} cannot be used: {error}") from error
    return texts


def _build_config(header: GgufHeader) -> Config:
    """Translate a GGUF header into the contents of config.json."""
    if kind := auxiliary_kind(header):
        raise ModelError(f"it is {kind}, not a language model; name the model's own file")
    architecture = read_metadata_value(
        header, "general.architecture", Annotated[str, msgspec.Meta(max_length=64)]
    )
    num_blocks = read_metadata_value(header, ".block_count", _PositiveInt)
    # The block count includes multi-token prediction layers, which only draft tokens.
    num_layers = num_blocks - read_metadata_value(header, ".nextn_predict_layers", int, 0)
    if not 0 < num_layers <= num_blocks <= min(len(header.tensors), MAX_LAYERS):
        raise ModelError(f"it claims {num_layers} layers, and has {len(header.tensors)} tensors")
    config = {
        "model_type": architecture,
        "num_hidden_layers": num_layers,
        "hidden_size": read_metadata_value(header, ".embedding_length", _PositiveInt),
        "vocab_size": header.metadata.array_length("tokenizer.ggml.tokens"),
        "max_position_embeddings": read_metadata_value(header, ".context_length", _PositiveInt),
        "tie_word_embeddings": "output.weight" not in header.tensors,
    }
    if (scaling := read_metadata_value(header, ".rope.scaling.type", str, "none")) != "none":
        length = read_metadata_value(header, ".rope.scaling.original_context_length", int, 0)
        config["rope_scaling"] = {
            "rope_type": scaling,
            "factor": read_metadata_value(header, ".rope.scaling.factor", float, 1.0),
            "original_max_position_embeddings": length or None,
        }
    config["encoder_task"] = _detect_encoder_task(header, architecture)
    if config["encoder_task"] == "rerank":
        # As in llama.cpp, the score is the logit.
        config["sentence_transformers"] = {"activation_fn": "torch.nn.modules.linear.Identity"}
    checked = ModelConfig(config)
    # These properties raise `ModelError` for invalid values.
    _ = checked.architecture, checked.hidden_size, checked.vocabulary, checked.context
    return config


def _detect_encoder_task(header: GgufHeader, architecture: str) -> str:
    """Return "embedding" or "rerank" for an encoder, and "" for a causal language model."""
    is_causal_by_default = architecture not in _ENCODER_ARCHITECTURES
    if not read_metadata_value(header, ".attention.causal", bool, is_causal_by_default):
        has_classifier = "cls.weight" in header.tensors or "cls.output.weight" in header.tensors
        return "rerank" if has_classifier else "embedding"
    if read_metadata_value(header, ".pooling_type", int, 0) == _RANK_POOLING:
        raise ModelError(
            "it is a reranker built on a chat model, which pxd does not support; "
            "`pxd pull bge-reranker-v2-m3` gets one that works"
        )
    return ""


def _tokenizer_and_generation_files(source_path: Path, header: GgufHeader) -> dict[str, Config]:
    """Return the contents of tokenizer_config.json and generation_config.json, by file name."""
    # The default template is under this key, and any other under "tokenizer.chat_template.NAME".
    template_key = "tokenizer.chat_template"
    keys = [key for key in header.metadata if f"{key}.".startswith(f"{template_key}.")]
    if len(keys) > _MAX_TEMPLATES:
        raise ModelError(f"it has more than {_MAX_TEMPLATES} chat templates")
    templates = [
        {
            "name": key[len(template_key) + 1 :] or DEFAULT_TEMPLATE,
            "template": read_metadata_value(header, key, str),
        }
        for key in keys
    ]
    generation = build_generation_config(source_path, header)
    # The text is only searched for a token that the templates or stop strings may mention.
    tokenizer, token_settings = read_special_tokens(header, f"{templates} {generation}")
    return {
        TOKENIZER_CONFIG: tokenizer | {"chat_template": templates},
        "generation_config.json": generation | token_settings,
    }


def _pooling_files(header: GgufHeader, config: Config) -> dict[str, object]:
    """Return the sentence-transformers files that say how to pool hidden states into an embedding;
    none unless the model makes embeddings. As in llama.cpp, embeddings are normalized."""
    pooling = read_metadata_value(header, ".pooling_type", int, 0)
    task = config["encoder_task"]
    is_text_generator = not task and not pooling
    if task == "rerank" or is_text_generator:
        return {}
    modules_by_folder = {"": "Transformer", "1_Pooling": "Pooling", "2_Normalize": "Normalize"}
    return {
        "modules.json": [{"path": path, "type": kind} for path, kind in modules_by_folder.items()],
        "1_Pooling/config.json": {"pooling_mode": _POOLINGS.get(pooling, "rank")},
    }


def _find_projector(source_path: Path, hidden_size: int) -> Path | None:
    """Return the best vision encoder that comes with the model and matches its hidden size."""
    for path in find_projectors(source_path):
        with suppress(ModelError):  # The model runs without it.
            if is_projector_for(read_header(path), hidden_size):
                return path
    return None
