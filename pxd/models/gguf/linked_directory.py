"""Makes a model's directory for a GGUF file, or for Ollama's manifest of one.

It has links to the weights, and small files in Hugging Face's layout that repeat what pxd needs of
the metadata. No architecture is refused here: llama.cpp reads the header itself.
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
from pxd.models.gguf.modelfile import generation_config
from pxd.models.gguf.special_tokens import special_tokens
from pxd.models.store.chunks import SIDE_DIRECTORY
from pxd.models.store.disk_space import disk_error
from pxd.models.store.local_models import gguf_of, layers_of, parts_of, projectors_of
from pxd.models.template_files import DEFAULT, TOKENIZER_CONFIG
from pxd.weights.gguf import GgufHeader, read_header, read_parts

_Size = Annotated[int, msgspec.Meta(ge=1)]
_POOLINGS = {0: "mean", 1: "mean", 2: "cls", 3: "lasttoken"}
"""By llama.cpp's numbers. 0 is no pooling, which is of no use to clients."""
_RANK_POOLING = 4
_ENCODERS = ("gemma-embedding", "llama-embed", "t5encoder")
"""Their files need not say that attention is bidirectional."""


class _Contents(NamedTuple):
    """A directory's small files and link targets, by their names in the directory."""

    texts: dict[str, str]
    links: dict[str, str]


def write_directory(file: Path, target: Path) -> None:
    """Fill the new or empty directory `target`. Raises `ModelError` and `OSError`."""
    _write(_contents(file), target)


def linked_directory(file: Path, root: Path) -> Path:
    """Return the directory below `root` for the file as it is now; made if need be. Raises
    `ModelError`."""
    contents = _contents(file)
    directory = root / hashlib.sha256(ascii(contents).encode()).hexdigest()[:16]
    try:
        if not directory.is_dir():
            root.mkdir(parents=True, exist_ok=True)
            staging = Path(tempfile.mkdtemp(dir=root))
            try:
                _write(contents, staging)
                staging.rename(directory)
            finally:
                shutil.rmtree(staging, ignore_errors=True)
    except OSError as error:
        if not os.path.isdir(directory):  # Otherwise, another thread was faster.
            raise disk_error(file.name, error) from error
    return directory


@contextmanager
def temporary_directory(file: Path) -> Iterator[Path]:
    """Yield a model directory for a GGUF file, and delete it afterward. Raises `ModelError`."""
    with tempfile.TemporaryDirectory(prefix="pxd-") as root:
        yield linked_directory(file, Path(root))


def why_unusable(source: str) -> str:
    """Return what is wrong with the header of a GGUF file, or with Ollama's manifest of one. Empty
    if nothing is, and for any other source."""
    try:
        if os.path.isabs(source) and os.path.isfile(source):
            _contents(Path(source))
    except ModelError as error:
        return str(error)
    return ""


def _write(contents: _Contents, target: Path) -> None:
    (target / SIDE_DIRECTORY).mkdir(parents=True)
    for name, text in contents.texts.items():
        (target / name).parent.mkdir(exist_ok=True)
        (target / name).write_text(text)
    for name, path in contents.links.items():
        (target / name).symlink_to(path)


def _contents(file: Path) -> _Contents:
    paths = (file, *layers_of(file).values(), *parts_of(gguf_of(file)), *projectors_of(file))
    stamps = []
    for path in paths:
        with suppress(OSError):  # Whoever needs the file says that it is missing.
            stat = path.stat()
            stamps.append((os.path.realpath(path), stat.st_ino, stat.st_size, stat.st_ctime_ns))
    return _read(file, tuple(stamps))


@lru_cache(maxsize=64)
def _read(file: Path, _stamps: object) -> _Contents:
    parts = parts_of(gguf_of(file))
    header = read_parts(parts)
    texts = metadata_texts(file, header)
    links = dict(zip(part_file_names(len(parts)), parts, strict=True))
    if projector := next(_fitting_projectors(file, header.setting("embedding_length")), None):
        links[MMPROJ] = projector
    return _Contents(texts, {name: os.path.realpath(path) for name, path in links.items()})


def metadata_texts(file: Path, header: GgufHeader) -> dict[str, str]:
    """Return the small files of a model's directory, by name. Raises `ModelError`."""
    try:
        config = _config(header)
        settings = {"config.json": config, **_settings(file, header), **_pooling(header, config)}
        texts = {
            name: json.dumps(content, indent=1, default=str) for name, content in settings.items()
        }
        if max(map(len, texts.values())) > MAX_CONFIG_BYTES:
            raise ModelError(f"its templates and settings have over {MAX_CONFIG_BYTES} bytes")
    except ModelError as error:
        raise ModelError(f"{file} cannot be used: {error}") from error
    return texts


def _config(header: GgufHeader) -> Config:
    """Translate a GGUF header into the contents of config.json."""
    if kind := auxiliary_kind(header):
        raise ModelError(f"it is {kind}, not a language model; name the model's own file")
    name = read_metadata_value(
        header, "general.architecture", Annotated[str, msgspec.Meta(max_length=64)]
    )
    blocks = read_metadata_value(header, ".block_count", _Size)
    layers = blocks - read_metadata_value(header, ".nextn_predict_layers", int, 0)
    if not 0 < layers <= blocks <= min(len(header.tensors), MAX_LAYERS):
        raise ModelError(f"it claims {layers} layers, and has {len(header.tensors)} tensors")
    config = {
        "model_type": name,
        "num_hidden_layers": layers,
        "hidden_size": read_metadata_value(header, ".embedding_length", _Size),
        "vocab_size": header.metadata.array_length("tokenizer.ggml.tokens"),
        "max_position_embeddings": read_metadata_value(header, ".context_length", _Size),
        "tie_word_embeddings": "output.weight" not in header.tensors,
    }
    if (scaling := read_metadata_value(header, ".rope.scaling.type", str, "none")) != "none":
        length = read_metadata_value(header, ".rope.scaling.original_context_length", int, 0)
        config["rope_scaling"] = {
            "rope_type": scaling,
            "factor": read_metadata_value(header, ".rope.scaling.factor", float, 1.0),
            "original_max_position_embeddings": length or None,
        }
    if read_metadata_value(header, ".attention.causal", bool, name not in _ENCODERS):
        if read_metadata_value(header, ".pooling_type", int, 0) == _RANK_POOLING:
            raise ModelError(
                "it is a reranker built on a chat model, which pxd does not support; "
                "`pxd pull bge-reranker-v2-m3` gets one that works"
            )
        config["encoder_task"] = ""
    elif header.tensors.keys() & {"cls.weight", "cls.output.weight"}:
        config["encoder_task"] = "rerank"
        # As in llama.cpp, the score is the logit.
        config["sentence_transformers"] = {"activation_fn": "torch.nn.modules.linear.Identity"}
    else:
        config["encoder_task"] = "embedding"
    checked = ModelConfig(config)
    # These properties raise `ModelError` for invalid values.
    _ = checked.architecture, checked.hidden_size, checked.vocabulary, checked.context
    return config


def _settings(file: Path, header: GgufHeader) -> dict[str, Config]:
    key = "tokenizer.chat_template"
    templates = [
        {
            "name": name[len(key) + 1 :] or DEFAULT,
            "template": read_metadata_value(header, name, str),
        }
        for name in header.metadata
        if f"{name}.".startswith(f"{key}.")
    ]
    generation = generation_config(file, header.metadata)
    tokenizer, tokens = special_tokens(header, f"{templates} {generation}")
    return {
        TOKENIZER_CONFIG: tokenizer | {"chat_template": templates},
        "generation_config.json": generation | tokens,
    }


def _pooling(header: GgufHeader, config: Config) -> dict[str, object]:
    """Return the files of sentence-transformers. As in llama.cpp, embeddings are normalized."""
    pooling = read_metadata_value(header, ".pooling_type", int, 0)
    task = config["encoder_task"]
    if task == "rerank" or not (task or pooling):
        return {}
    kinds = {"": "Transformer", "1_Pooling": "Pooling", "2_Normalize": "Normalize"}
    return {
        "modules.json": [{"path": path, "type": kind} for path, kind in kinds.items()],
        "1_Pooling/config.json": {"pooling_mode": _POOLINGS.get(pooling, "rank")},
    }


def _fitting_projectors(file: Path, hidden_size: int) -> Iterator[Path]:
    for path in projectors_of(file):
        with suppress(ModelError):  # The model runs without it.
            if is_projector_for(read_header(path), hidden_size):
                yield path
