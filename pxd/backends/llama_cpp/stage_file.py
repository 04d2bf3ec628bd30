"""Presents a header and tensors of other files to llama.cpp as one GGUF file, without a copy.

That lets pxd change a header: llama.cpp can read from a C stream that calls back into Python.

This virtual file is the encoded header, followed by each tensor's bytes, which are read on demand
from the real file.
"""

import ctypes
import logging
import os
import sys
from bisect import bisect_right
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from pxd.models.formats.gguf import GgufHeader, encode_header

log = logging.getLogger(__name__)

BUFFER_BYTES = 1 << 20
_IOFBF = 0  # `setvbuf`'s mode for full buffering

_libc = ctypes.CDLL(None, use_errno=True)
_POINTER = ctypes.c_void_p
_OFFSET = ctypes.c_int64


class _VirtualFile:
    """The bytes of the file. A read ends early at the end of a tensor."""

    def __init__(self, header: GgufHeader, files: ExitStack) -> None:
        # `_offsets` has each tensor's start in the virtual file, and then the file's size.
        self._header_bytes, self._offsets = encode_header(header)
        self._tensors = list(header.tensors.values())
        paths = {tensor.path for tensor in self._tensors if tensor.path}
        self._files = {path: files.enter_context(path.open("rb", 0)) for path in paths}
        self._position = 0

    def seek(self, offset: int, whence: int) -> int:
        origins = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._offsets[-1]}
        self._position = origins[whence] + offset
        return self._position

    def read(self, address: int, size: int) -> int:
        """Read up to `size` bytes to `address`. Return their number, or -1 on error, as C does."""
        try:
            count = self._read(address, size)
        except OSError as error:
            log.error("the weights cannot be read: %s", error)
            return -1
        self._position += count
        return count

    def _read(self, address: int, size: int) -> int:
        position = self._position
        index = bisect_right(self._offsets, position) - 1
        if index < 0:  # within the header
            data = self._header_bytes[position : position + size]
            ctypes.memmove(address, data, len(data))
            return len(data)
        if index == len(self._tensors):  # at the end of the file
            return 0
        tensor = self._tensors[index]
        inner_offset = position - self._offsets[index]
        if tensor.path is None or inner_offset >= tensor.nbytes:  # padding
            count = min(size, self._offsets[index + 1] - position)
            ctypes.memset(address, 0, count)
            return count
        target = (ctypes.c_char * min(size, tensor.nbytes - inner_offset)).from_address(address)
        return os.preadv(self._files[tensor.path].fileno(), [target], tensor.offset + inner_offset)


@contextmanager
def open_stream(header: GgufHeader) -> Iterator[int]:
    """Yield a `FILE *` that reads the GGUF file with this header. Raises `OSError`."""
    with ExitStack() as stack:
        content = _VirtualFile(header, stack)
        open_with_callbacks = _funopen if sys.platform == "darwin" else _fopencookie
        stream, callbacks = open_with_callbacks(content)
        if not stream:
            raise OSError(ctypes.get_errno(), "no stream can be opened")
        buffer = ctypes.create_string_buffer(BUFFER_BYTES)
        _libc.setvbuf(_POINTER(stream), buffer, _IOFBF, ctypes.c_size_t(BUFFER_BYTES))
        try:
            yield stream
        finally:
            _libc.fclose(_POINTER(stream))
            del callbacks  # C has used them until now


def _fopencookie(content: _VirtualFile) -> tuple[int, object]:
    """Open a stream on Linux. Return it and its callbacks, which must outlive it."""
    read_type = ctypes.CFUNCTYPE(ctypes.c_ssize_t, _POINTER, _POINTER, ctypes.c_size_t)
    seek_type = ctypes.CFUNCTYPE(ctypes.c_int, _POINTER, ctypes.POINTER(_OFFSET), ctypes.c_int)

    class Functions(ctypes.Structure):
        _fields_ = (
            ("read", read_type),
            ("write", _POINTER),
            ("seek", seek_type),
            ("close", _POINTER),
        )

    def seek(_cookie: int, offset: "ctypes._Pointer[ctypes.c_int64]", whence: int) -> int:
        offset[0] = content.seek(offset[0], whence)
        return 0

    read = read_type(lambda _cookie, address, size: content.read(address, size))
    functions = Functions(read, None, seek_type(seek), None)
    _libc.fopencookie.restype = _POINTER
    return _libc.fopencookie(None, b"rb", functions), functions


def _funopen(content: _VirtualFile) -> tuple[int, object]:
    """Open a stream on macOS. Return it and its callbacks, which must outlive it."""
    read_type = ctypes.CFUNCTYPE(ctypes.c_int, _POINTER, _POINTER, ctypes.c_int)
    seek_type = ctypes.CFUNCTYPE(_OFFSET, _POINTER, _OFFSET, ctypes.c_int)
    read = read_type(lambda _cookie, address, size: content.read(address, size))
    seek = seek_type(lambda _cookie, offset, whence: content.seek(offset, whence))
    _libc.funopen.restype = _POINTER
    return _libc.funopen(None, read, None, seek, None), (read, seek)
