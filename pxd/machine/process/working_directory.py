"""Frees the daemon from the folder in which it was started, which may be deleted or unmounted."""

import os
from contextlib import suppress
from pathlib import Path

from pxd.settings import NoHome, absolute_path

_PATH_VARIABLES = (
    *("PXD_DATA_DIR", "PXD_MODELS_DIR", "PXD_FILE", "HOME", "TMPDIR", "XDG_CACHE_HOME"),
    *("HF_HOME", "HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE", "HF_TOKEN_PATH", "HF_XET_CACHE"),
    *("OLLAMA_MODELS", "LLAMA_CACHE", "LLAMA_CPP_LIB_PATH", "SSL_CERT_FILE", "SSL_CERT_DIR"),
    *("CUDA_CACHE_PATH", "SGLANG_CACHE_DIR", "TRITON_CACHE_DIR", "TORCHINDUCTOR_CACHE_DIR"),
    *("TORCH_EXTENSIONS_DIR", "CUDA_HOME", "CUDA_PATH", "ROCM_PATH"),
)
_SEARCH_PATH_VARIABLES = ("PATH", "PYTHONPATH", "LD_LIBRARY_PATH", "DYLD_LIBRARY_PATH")


def leave_working_directory() -> None:
    """Change to the root directory. Paths in the environment keep their meaning."""
    for name in (*_PATH_VARIABLES, *_SEARCH_PATH_VARIABLES):
        if value := os.environ.get(name):
            paths = value.split(os.pathsep) if name in _SEARCH_PATH_VARIABLES else [value]
            os.environ[name] = os.pathsep.join(map(_anchor, paths))
    os.chdir("/")


def _anchor(path: str) -> str:
    if path and not path.startswith(("/", "~", "$")):  # Libraries expand the last two.
        with suppress(NoHome):  # The folder is gone already.
            return str(absolute_path(Path(path)))
    return path
