"""Loads the weights of a GGUF file, or only simulates that.

A simulated model is built from the header alone. It shows whether llama.cpp accepts the file and
what memory it would need. A header need not be that of a real file: llama.cpp reads it
through a stream.
"""

import ctypes
import os
import re
from collections.abc import Collection, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from pxd.backends.llama_cpp.absent import ABSENT_BUFFER_TYPE
from pxd.backends.llama_cpp.library import capture_log, find_gpus, ggml, llama
from pxd.backends.llama_cpp.stage_file import open_stream
from pxd.backends.llama_cpp.stage_header import EMBEDDING, count_layers
from pxd.backends.llama_cpp.structs import ThreadPoolParams
from pxd.executors.protocol import ExecutorError, ModelRefused, Progress
from pxd.machine.install_advice import how_to_update
from pxd.models.formats.gguf import STRING, UINT32, GgufHeader, Metadata, encode_value
from pxd.models.gguf.directory import lazy_table_bytes

_MROPE = (llama.LLAMA_ROPE_TYPE_MROPE, llama.LLAMA_ROPE_TYPE_IMROPE)


class _BufferOverride(ctypes.Structure):
    """`llama_model_tensor_buft_override`."""

    _fields_ = (("pattern", ctypes.c_char_p), ("buft", ctypes.c_void_p))


class LlamaModel:
    """A `llama_model`, with all layers on the GPUs that the process sees."""

    def __init__(
        self,
        source: GgufHeader | Sequence[Path],
        *,
        host_layers: range = range(0),
        absent: Collection[str] = (),
        progress: Progress = lambda _: None,
        simulate: bool = False,
        mtp: bool = False,
        lazy: bool = False,
        like: "LlamaModel | None" = None,
    ) -> None:
        """Load the model. Raises `ExecutorError` or `OSError`.

        Args:
            source: A header, or the parts of a file.
            host_layers: The layers that keep their routed experts on the host.
            absent: The names of tensors that are not to be loaded; see `absent.py`.
            simulate: Read and allocate no weights.
            mtp: Load the MTP head, too.
            lazy: Leave the lazy table on the disk. That needs files: a stream cannot be mapped.
            like: Its simulation. If that has done without a tokenizer, so does this model.
        """
        self.host_layers = len(host_layers)
        self.has_embedding_table = EMBEDDING not in absent
        self.is_simulated = simulate
        self.device_failure = ""
        """Why its device computes nothing more until the model is loaded again."""
        self._thread_pools: dict[int, int] = {}
        params = llama.llama_model_default_params()
        params.no_alloc = simulate
        params.load_mtp = mtp
        # A CPU repacks weights, which a mapped file would then hold a second time. And mapped
        # experts are not pinned, which halves the speed of their uploads.
        if isinstance(source, GgufHeader) or not find_gpus() or host_layers or absent:
            params.load_mode = llama.LLAMA_LOAD_MODE_NONE
        # Left to itself, llama.cpp would load the table beside an integrated GPU, against the plan.
        params.lazy_mode = llama.LLAMA_LAZY_MODE_ON if lazy else llama.LLAMA_LAZY_MODE_OFF

        def on_progress(done: float, _: object) -> bool:
            progress(done)
            return True  # False would cancel the loading.

        params.progress_callback = llama.llama_progress_callback(on_progress)
        overrides = []
        if absent:
            overrides.append(_BufferOverride(_absent_pattern(absent).encode(), ABSENT_BUFFER_TYPE))
        if host_layers:
            cpu_type = ggml.ggml_backend_cpu_buffer_type()
            overrides.append(_BufferOverride(_experts_pattern(host_layers).encode(), cpu_type))
        if overrides:
            self._overrides = (_BufferOverride * (len(overrides) + 1))(*overrides)  # ends with null
            params.tensor_buft_overrides = ctypes.addressof(self._overrides)
        if like is not None and not like.has_tokenizer:
            params.kv_overrides = _override_tokenizer(like.architecture, like.vocab_size)
        with capture_log(quiet=simulate) as messages:
            self.pointer = _load(source, params)
        if not self.pointer:
            error = ModelRefused if simulate else ExecutorError
            if unknown := re.search(r"unknown model architecture: ('.*')", messages.reason):
                raise error(
                    f"pxd's llama.cpp does not know the architecture {unknown[1]}, so "
                    f"{how_to_update()} on each machine, or try the model's safetensors"
                )
            raise error(f"llama.cpp cannot load it: {messages.reason}")
        name = ctypes.create_string_buffer(64)
        llama.llama_model_meta_val_str(self.pointer, b"general.architecture", name, len(name))
        self.architecture: str = name.value.decode()
        self.layers: int = llama.llama_model_n_layer(self.pointer)
        """A layer that runs several times counts once for each pass; see `LayerLoop`."""
        self.hidden_size: int = llama.llama_model_n_embd(self.pointer)
        self.input_size: int = llama.llama_model_n_embd_inp(self.pointer)
        """The width of an input embedding. With DeepStack, it exceeds `hidden_size`."""
        self.output_size: int = llama.llama_model_n_embd_out(self.pointer)
        """The width of a final hidden state. Flash-Next's has all its residual streams."""
        vocab = llama.llama_model_get_vocab(self.pointer)
        self.vocab_size: int = llama.llama_vocab_n_tokens(vocab)
        self.has_tokenizer: bool = llama.llama_vocab_type(vocab) != llama.LLAMA_VOCAB_TYPE_NONE
        self.window: int = llama.llama_model_n_swa(self.pointer)  # sliding window in tokens, or 0
        is_hybrid = llama.llama_model_is_hybrid(self.pointer)
        self.is_recurrent: bool = llama.llama_model_is_recurrent(self.pointer) or is_hybrid
        self.has_mrope = llama.llama_model_rope_type(self.pointer) in _MROPE

    def thread_pool(self, num_threads: int) -> int:
        """Return a pool for this model's contexts. Without one, and without OpenMP, each layer on
        the host would start and join its threads for every token."""
        # Surplus threads of a larger pool would spin. ggml pauses a pool that is replaced.
        if num_threads not in self._thread_pools:
            params = ThreadPoolParams()
            ggml.ggml_threadpool_params_init(params, num_threads)
            self._thread_pools[num_threads] = ggml.ggml_threadpool_new(params)
        return self._thread_pools[num_threads]

    def __del__(self) -> None:
        for pool in self._thread_pools.values():
            ggml.ggml_threadpool_free(pool)
        if getattr(self, "pointer", None):
            llama.llama_model_free(self.pointer)


def _load(source: GgufHeader | Sequence[Path], params: Any) -> int | None:
    if isinstance(source, GgufHeader):
        with open_stream(source) as stream:
            pointer = llama.llama_model_load_from_file_ptr(ctypes.c_void_p(stream), params)
    else:
        paths = (ctypes.c_char_p * len(source))(*map(bytes, source))
        pointer = llama.llama_model_load_from_splits(paths, len(source), params)
    return int(pointer) if pointer else None


def _override_tokenizer(architecture: str, vocab_size: int) -> Any:
    """Return overrides that do to a file what `strip_tokenizer` does to a header."""
    overrides = (llama.llama_model_kv_override * 3)()  # An empty key ends them.
    overrides[0].key = b"tokenizer.ggml.model"
    overrides[0].tag = llama.LLAMA_KV_OVERRIDE_TYPE_STR
    overrides[0].value.val_str = b"none"
    overrides[1].key = f"{architecture}.vocab_size".encode()
    overrides[1].tag = llama.LLAMA_KV_OVERRIDE_TYPE_INT
    overrides[1].value.val_i64 = vocab_size
    return overrides


def _absent_pattern(names: Collection[str]) -> str:
    """Return a regex for these tensors, and all others of their layers, which keeps it short."""
    prefixes = {re.sub(r"^(blk\.\d+\.).*", r"\1", name) for name in names}
    return f"^({'|'.join(map(re.escape, prefixes))})"


def _layers_pattern(layers: range) -> str:
    """Return a regex for the prefix of the tensors of `layers`."""
    indices = "|".join(map(str, layers))
    return rf"blk\.({indices})\."


def _experts_pattern(layers: range) -> str:
    """Return a regex for the routed experts of `layers`, like llama.cpp's `--n-cpu-moe`."""
    return f"^{_layers_pattern(layers)}ffn_(up|down|gate|gate_up)_(ch)?exps"


def estimate_weight_bytes(header: GgufHeader, host_layers: range, *, on_gpu: bool) -> int:
    """Return a lower bound of the bytes of weights on the device, without an MTP head or a lazy
    table.

    A GPU leaves the embeddings, and the routed experts of `host_layers`, to the host.
    """
    decoder_layer = re.compile(_layers_pattern(range(count_layers(header))))
    host_experts = re.compile(_experts_pattern(host_layers))
    total = 0 if on_gpu else -lazy_table_bytes(header)
    for name, tensor in header.tensors.items():
        is_mtp_head = name.startswith("blk") and not decoder_layer.match(name)
        stays_on_host = on_gpu and ("token_embd" in name or host_experts.match(name) is not None)
        if not is_mtp_head and not stays_on_host:
            total += tensor.nbytes
    return total


def simulate(header: GgufHeader, host_layers: range = range(0), *, mtp: bool = False) -> LlamaModel:
    """Check a header, and return its model without weights. Raises `ModelRefused`.

    Contexts of that model allocate nothing, but report what they would take.
    """
    load = partial(LlamaModel, host_layers=host_layers, simulate=True, mtp=mtp)
    try:
        return load(strip_tokenizer(header))  # Building a tokenizer takes most of the time.
    except ModelRefused:
        # Some architectures compare their settings with it, as Inkling does its padded vocabulary.
        return load(_as_single_file(header))


def _as_single_file(header: GgufHeader) -> GgufHeader:
    """Drop the `split.*` keys, which describe a model that comes in several files."""
    encoded = {key: value for key, value in header.metadata.encoded.items() if "split." not in key}
    return header._replace(metadata=Metadata(encoded))


def strip_tokenizer(header: GgufHeader) -> GgufHeader:
    """Return `header` as that of a single file, with the vocabulary replaced by its size."""
    metadata = _as_single_file(header).metadata
    encoded = dict(metadata.encoded)
    if size := metadata.array_length("tokenizer.ggml.tokens"):
        encoded["tokenizer.ggml.model"] = encode_value(STRING, "none")
        encoded[f"{header.architecture}.vocab_size"] = encode_value(UINT32, size)
        encoded = {k: v for k, v in encoded.items() if not _is_vocabulary(k, metadata)}
    return header._replace(metadata=Metadata(encoded))


def force_long_rope(header: GgufHeader) -> GgufHeader:
    """Make LongRoPE always use its long factors, as llama.cpp does with the model's full context.

    llama.cpp chooses by the context's size, which differs between stages and changes with the
    plan. For models without LongRoPE, this returns `header` itself.
    """
    replacements = {
        name.replace("_long", "_short"): tensor
        for name, tensor in header.tensors.items()
        if "rope_factors_long" in name
    }
    if not replacements:
        return header
    return strip_tokenizer(header._replace(tensors={**header.tensors, **replacements}))


def _is_vocabulary(key: str, metadata: Metadata) -> bool:
    return key.startswith("tokenizer.") and metadata.array_length(key) is not None


class Embedding:
    """Looks up tokens in the file, with the results of llama.cpp's own lookup."""

    def __init__(self, header: GgufHeader) -> None:
        self._tensor = tensor = header.tensors[EMBEDDING]
        self.width, self.vocab_size = tensor.shape
        assert tensor.path is not None
        self._file = tensor.path.open("rb", 0)

    def __call__(self, tokens: NDArray[np.int32]) -> NDArray[np.float32]:
        """Return the embeddings ``(tokens, hidden)`` of ids ``(tokens,)``. Raises `OSError`."""
        tensor = self._tensor
        descriptor = self._file.fileno()
        row_bytes = tensor.nbytes // self.vocab_size
        ids = tokens.tolist()
        rows = {
            id_: os.pread(descriptor, row_bytes, tensor.offset + id_ * row_bytes)
            for id_ in set(ids)
        }
        data = b"".join(map(rows.__getitem__, ids))
        if len(data) != len(tokens) * row_bytes:
            raise OSError(f"{tensor.path} is truncated")
        if to_float := ggml.ggml_get_type_traits(tensor.type)[0].to_float:
            values = np.empty(len(tokens) * self.width, np.float32)
            to_float(data, values.ctypes.data, values.size)
        else:
            values = np.frombuffer(data, np.float32)  # Float32 needs no conversion.
        return values.reshape(-1, self.width)

    def __del__(self) -> None:
        self._file.close()
