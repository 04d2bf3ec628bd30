"""Runs the vision encoder of an mmproj file, with llama.cpp's library mtmd.

An mmproj file is the GGUF file with a model's vision encoder and projector. pxd has already scaled
the image and chosen its tokens, so mtmd must produce exactly one embedding for each placeholder.
"""

import ctypes
from pathlib import Path
from typing import Any

import numpy as np
from llama_cpp import mtmd_cpp

from pxd.backends.llama_cpp.absent import allocation_lock
from pxd.backends.llama_cpp.internals import MTMD_MEMORY_USAGE
from pxd.backends.llama_cpp.library import capture_log, count_cores, find_gpus, llama, on_log
from pxd.backends.llama_cpp.model import Embedding, LlamaModel
from pxd.backends.llama_cpp.stage_header import EMBEDDING, NO_IMAGE_GRIDS, takes_image_grids
from pxd.executors.protocol import ExecutorError, ModelRefused
from pxd.models.formats.gguf import read_header
from pxd.models.gguf.directory import MMPROJ, read_model_header
from pxd.models.gguf.projector import Projector
from pxd.models.image_inputs import ImageInputs
from pxd.worker.batch_images import ImageEmbeddings
from pxd.worker.checks.fast_paths import is_fast_path_allowed

mtmd: Any = mtmd_cpp
mtmd.mtmd_log_set(on_log, None)

_CANNOT_LOAD = "llama.cpp cannot load its mmproj file: "


class _Usage(ctypes.Structure):
    """Room for the C++ result of `mtmd_get_memory_usage`, which is never read."""

    _fields_ = (("opaque", ctypes.c_uint64 * 32),)  # more than C++ needs for it


def find_vision_problem(directory: Path) -> str:
    """Simulate loading the encoder, and say why that fails; empty if it does not."""
    if Projector(directory).uses_mrope and not takes_image_grids(read_model_header(directory)):
        return NO_IMAGE_GRIDS
    # This C++ function loads the file without its weights. Only the errors that it logs matter.
    prototype = ctypes.CFUNCTYPE(_Usage, ctypes.c_char_p, mtmd.mtmd_context_params)
    simulate = prototype((MTMD_MEMORY_USAGE, mtmd._libmtmd))
    with capture_log(quiet=True) as messages:
        simulate(bytes(directory / MMPROJ), _build_mtmd_params(directory))
    return _CANNOT_LOAD + messages.reason if messages.errors else ""


def _build_mtmd_params(directory: Path) -> Any:
    params = mtmd.mtmd_context_params_default()
    projector = Projector(directory)
    params.use_gpu = bool(find_gpus())
    params.n_threads = count_cores()
    params.print_timings = False
    if not is_fast_path_allowed("flash-attention"):
        params.flash_attn_type = llama.LLAMA_FLASH_ATTN_TYPE_DISABLED
    if not projector.is_tiled:  # Images come scaled, and must stay as they are.
        params.image_min_tokens = 1
        params.image_max_tokens = projector.max_tokens
    return params


def _read_row_break(directory: Path) -> np.ndarray | None:
    """Read Pixtral's embedding between image rows, float32 ``(1, hidden)``; None for others.

    llama.cpp adds it to uninitialized memory times zero, which is sometimes NaN.
    """
    header = read_header(directory / MMPROJ)
    if (tensor := header.tensors.get("v.token_embd.img_break")) is None:
        return None
    # Treat it as an embedding table of one token, so that `Embedding` reads and dequantizes it.
    table = {EMBEDDING: tensor._replace(shape=(tensor.shape[0], 1))}
    return Embedding(header._replace(tensors=table))(np.zeros(1, np.int32))


class VisionEncoder:
    """Turns an image into the embeddings of its tokens. Implements `EncodeImage`."""

    def __init__(self, directory: Path) -> None:
        """Load the mmproj file in `directory`. Raises `ModelRefused` or `ModelError`."""
        header = read_model_header(directory)
        # mtmd wants the vocabulary, which a stage lacks, and checks the width of the embeddings.
        self._text_model = LlamaModel(header, simulate=True)
        self._embedding = Embedding(header)
        self._patch_size = Projector(directory).token_size_px  # pixels per token, along one side
        self._row_break = _read_row_break(directory)
        self._directory = directory
        self._open()

    def _open(self) -> None:
        with capture_log() as messages, allocation_lock:
            path = bytes(self._directory / MMPROJ)
            self._pointer = mtmd.mtmd_init_from_file(
                path, self._text_model.pointer, _build_mtmd_params(self._directory)
            )
        if not self._pointer:
            raise ModelRefused(_CANNOT_LOAD + messages.reason)

    def _close(self) -> None:
        if getattr(self, "_pointer", None):
            mtmd.mtmd_free(self._pointer)
        self._pointer = None

    __del__ = _close

    def __call__(self, inputs: ImageInputs) -> ImageEmbeddings:
        """Return float32 ``(1 + DeepStack layers, tokens, hidden)``. Raises `ExecutorError`."""
        tokens = np.array(inputs.tokens, np.int32)
        hidden = self._text_model.hidden_size
        pixels = inputs.arrays["pixels"].numpy()
        encoded = self._encode(pixels)
        # An image's tokens begin with a placeholder. Any other token is a separator.
        is_image = tokens == tokens[0]
        if self._row_break is not None:
            columns = pixels.shape[1] // self._patch_size
            encoded[columns :: columns + 1] = self._row_break  # one after each row
        if len(encoded) != is_image.sum():
            raise ExecutorError(
                f"llama.cpp makes {len(encoded)} tokens of this image instead of {is_image.sum()}; "
                "try another size"
            )
        embeddings = np.zeros(
            (self._text_model.input_size // hidden, len(tokens), hidden), np.float32
        )
        embeddings[:, is_image] = encoded.reshape(len(encoded), -1, hidden).swapaxes(0, 1)
        embeddings[0, ~is_image] = self._embedding(tokens[~is_image])  # between the tiles
        return embeddings

    def _encode(self, pixels: np.ndarray) -> np.ndarray:
        """Encode all tiles of uint8 ``(height, width, 3)`` to float32 ``(tokens, input_size)``."""
        if not self._pointer:
            self._open()
        height, width, _ = pixels.shape
        data = pixels.ctypes.data_as(ctypes.POINTER(ctypes.c_uint8))
        bitmap = mtmd.mtmd_bitmap_init(width, height, data)
        chunks = mtmd.mtmd_input_chunks_init()
        try:
            marker = mtmd.mtmd_default_marker()
            # A prompt of only the image's marker, with add_special=False and parse_special=True.
            text = mtmd.mtmd_input_text(marker, len(marker), False, True)
            if mtmd.mtmd_tokenize(self._pointer, chunks, text, (ctypes.c_void_p * 1)(bitmap), 1):
                raise ExecutorError("llama.cpp cannot prepare this image; try another size")
            parts = []
            for index in range(mtmd.mtmd_input_chunks_size(chunks)):
                chunk = mtmd.mtmd_input_chunks_get(chunks, index)
                if mtmd.mtmd_input_chunk_get_type(chunk) != mtmd.MTMD_INPUT_CHUNK_TYPE_IMAGE:
                    continue
                with capture_log() as messages:
                    status = mtmd.mtmd_encode_chunk(self._pointer, chunk)
                if status or messages.errors:
                    self._close()  # Metal only logs a failure, and stays in its error state.
                    raise ExecutorError(
                        f"the vision encoder failed ({messages.reason}); send a smaller image"
                    )
                shape = mtmd.mtmd_input_chunk_get_n_tokens(chunk), self._text_model.input_size
                output = mtmd.mtmd_get_output_embd(self._pointer)
                parts.append(np.ctypeslib.as_array(output, shape).copy())
            return np.concatenate(parts)
        finally:
            mtmd.mtmd_input_chunks_free(chunks)
            mtmd.mtmd_bitmap_free(bitmap)
