"""Restricts the files that a process which reads a model can open, with Linux's Landlock.

A restriction cannot be lifted, and child processes inherit it. It covers the calling thread and all
later ones; from Landlock's ABI 8 on, also those that already run.

`confine` creates a ruleset that denies all file access, adds a rule for each allowed path and what
is beneath it, and applies the ruleset. Python has no binding for Landlock, hence the raw system
calls.

This stops stray reads, not hostile code, since the network and Unix sockets stay open. A process
may write only where its caller allows. An executor may also write to its scratch directory,
`/dev/shm` and compile caches, and with a GPU to `/dev` and `/proc`.
"""

import ctypes
import os
import stat
import struct
import sys
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import pxd
from pxd.machine.process import scratch

ENV_VAR = "PXD_SANDBOX"
"""The environment variable that turns the sandbox off, with the value `off`."""

_PACKAGE = Path(pxd.__file__).resolve().parent
_SYSTEM_PATHS = (
    "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/usr", "/opt", "/nix/store", "/gnu/store",
    "/run/opengl-driver", "/proc", "/sys", "/dev/random", "/dev/urandom", "/dev/zero",
    "/etc/ld.so.conf.d", "/etc/ssl/certs", "/etc/ssl/openssl.cnf", "/etc/crypto-policies",
    "/etc/OpenCL", "/etc/vulkan",
)  # fmt: skip
_LIBRARY_VARIABLES = ("LD_LIBRARY_PATH", "CUDA_HOME", "CUDA_PATH", "ROCM_PATH", "CONDA_PREFIX")
_GPU_DEVICES = ("/dev/nvidiactl", "/proc/driver/nvidia", "/dev/kfd", "/dev/dxg", "/dev/nvmap")
_VULKAN_DEVICES = "/dev/dri"
_GPU_CACHES_IN_HOME = (".nv", ".triton", ".tilelang", ".deep_gemm", ".config/miopen")
_GPU_CACHES = (
    "comgr", "deep_gemm", "flashinfer", "miopen", "sglang", "torch", "torch_extensions", "tvm-ffi",
)  # fmt: skip
_CACHE_VARIABLES = (
    "CUDA_CACHE_PATH", "SGLANG_CACHE_DIR",
    "TORCH_EXTENSIONS_DIR", "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR",
)  # fmt: skip

# From linux/landlock.h and linux/prctl.h; the numbers are the same on all architectures.
# System calls:
_CREATE_RULESET = 444
_ADD_RULE = 445
_RESTRICT_SELF = 446
# Their arguments, and one of prctl:
_GET_VERSION = 1
_PATH_BENEATH = 1
_ALL_THREADS = 8
_NO_NEW_PRIVS = 38
# Access rights:
_EXECUTE = 1
_WRITE_FILE = 2
_READ_FILE = 4
_READ_DIR = 8
_TRUNCATE = 1 << 14
_READ = _EXECUTE | _READ_FILE | _READ_DIR
_FILE_ACCESS = _EXECUTE | _WRITE_FILE | _READ_FILE | _TRUNCATE
"""The rights that apply to a file. Landlock accepts the others only for directories."""


def is_turned_off() -> bool:
    return os.environ.get(ENV_VAR) == "off"


def landlock_version() -> int:
    """Return Landlock's ABI version; 0 if this system does not offer it."""
    try:
        return _syscall(_CREATE_RULESET, 0, 0, _GET_VERSION) if sys.platform == "linux" else 0
    except OSError:
        return 0


def confine(read: Iterable[Path], write: Iterable[Path] = (), *, is_executor: bool = False) -> None:
    """Let this process open only `read`, `write` and `system_paths()`.

    The directories in `write` are created. With `is_executor`, the process also gets its scratch
    directory, compile caches and GPUs.

    Does nothing without Landlock. Raises `OSError`.
    """
    version = 0 if is_turned_off() else landlock_version()
    if not version:
        return
    # Have `tempfile` cache its directory now. It finds one by writing, which will be denied.
    with suppress(OSError):
        tempfile.gettempdir()
    writable = list(write)
    if is_executor:
        writable += _list_gpu_and_cache_paths()
        writable += _redirect_temporary_files()
    for path in writable:
        # Whoever needs the directory reports that it is missing.
        with suppress(OSError):
            path.mkdir(mode=0o700, parents=True, exist_ok=True)
    # Each right is one bit. ABI 1 has 13, ABI 2 adds moving files, and ABI 3 truncating them.
    num_rights = 12 + min(version, 3)
    full_access = (1 << num_rights) - 1
    rules = [
        # Imports list the directory that contains pxd. Its other files stay unreadable.
        (_PACKAGE.parent, _READ_DIR),
        *((path, _READ) for path in (*system_paths(), *read)),
        *((path, full_access) for path in (Path(os.devnull), *writable)),
    ]
    _apply_rules(rules, full_access, version)


def _apply_rules(rules: list[tuple[Path, int]], handled_access: int, version: int) -> None:
    """Deny this process the rights in `handled_access`, except where a rule grants them."""
    ruleset_attr = struct.pack("=Q", handled_access)
    ruleset = _syscall(_CREATE_RULESET, ruleset_attr, len(ruleset_attr), 0)
    try:
        for path, access in rules:
            _add_rule(ruleset, path, access)
        # Landlock requires that the process can gain no privileges, for example through setuid.
        ctypes.CDLL(None).prctl(_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))
        _syscall(_RESTRICT_SELF, ruleset, _ALL_THREADS if version >= 8 else 0)
    finally:
        os.close(ruleset)


def system_paths() -> list[Path]:
    """Return what any sandboxed process may read: Python, libraries, and public system files."""
    libraries = [sys.prefix, sys.base_prefix, *sys.path]
    for name in _LIBRARY_VARIABLES:
        libraries += os.environ.get(name, "").split(os.pathsep)
    home = Path(os.path.realpath(os.path.expanduser("~")))
    directories = {Path(os.path.realpath(path)) for path in libraries if os.path.isabs(path)}
    # A search path must not expose the whole home directory.
    directories = {path for path in directories if not home.is_relative_to(path)}
    if (_PACKAGE.parent / "pyproject.toml").exists():
        # A copy of the repository may hold data directories, too.
        directories.discard(_PACKAGE.parent)
    public = (path for path in Path("/etc").glob("*") if _is_public_file(path))
    return [*map(Path, _SYSTEM_PATHS), *public, *directories, _PACKAGE]


def _is_public_file(path: Path) -> bool:
    return os.path.isfile(path) and bool(path.stat().st_mode & stat.S_IROTH)


def has_gpu_device() -> bool:
    """Whether a driver is there through which CUDA or ROCm could compute."""
    return any(map(os.path.exists, _GPU_DEVICES))


def _list_gpu_and_cache_paths() -> Iterator[Path]:
    """Yield the devices, shared memory and kernel caches to which an executor may write."""
    home = Path(os.path.expanduser("~"))
    caches = Path(os.environ.get("XDG_CACHE_HOME") or home / ".cache")
    yield Path("/dev/shm")
    yield from (Path(os.environ[name]) for name in _CACHE_VARIABLES if os.environ.get(name))
    if has_gpu_device():
        # Drivers create devices on demand, and name their threads through /proc.
        yield from (Path("/dev"), Path("/proc"))
        yield from (home / name for name in _GPU_CACHES_IN_HOME)
        yield from (caches / name for name in _GPU_CACHES)
        # Some, such as SGLang, ignore XDG_CACHE_HOME.
        yield from (home / ".cache" / name for name in _GPU_CACHES)
    if os.path.exists(_VULKAN_DEVICES):
        yield from (Path(_VULKAN_DEVICES), caches / "mesa_shader_cache")


def _redirect_temporary_files() -> list[Path]:
    """Point TMPDIR at a directory of this executor, and return the paths that must be writable.

    The usual temporary directory stays closed, because it may hold other programs' secrets. The
    exception is MLX's cache of compiled kernels in it.
    """
    mlx_cache = Path(os.environ.get("TMPDIR") or "/tmp", "mlx")
    temporary = mlx_cache  # Unless there is a scratch directory.
    writable = [mlx_cache]
    if os.environ.get(scratch.ENV_VAR):
        # The data directory may accept no new files.
        with suppress(OSError):
            # TMPDIR is about to change. The link lets MLX still find its kernels in $TMPDIR/mlx.
            (scratch.ensure_directory() / "mlx").symlink_to(mlx_cache)
            temporary = scratch.ensure_directory()
            writable.append(temporary)
    os.environ["TMPDIR"] = tempfile.tempdir = str(temporary)
    return writable


def _add_rule(ruleset: int, path: Path, access: int) -> None:
    """Add a rule that grants the rights in the bit mask `access` on `path` and all beneath it."""
    flags = os.O_CLOEXEC
    if sys.platform == "linux":
        flags |= os.O_PATH
    try:
        descriptor = os.open(path, flags)
    except OSError:
        return  # It is missing, or closed to this user anyway.
    try:
        if not stat.S_ISDIR(os.fstat(descriptor).st_mode):
            access &= _FILE_ACCESS
        # The packed bytes are a `struct landlock_path_beneath_attr`.
        _syscall(_ADD_RULE, ruleset, _PATH_BENEATH, struct.pack("=Qi", access, descriptor), 0)
    finally:
        os.close(descriptor)


def _syscall(*arguments: int | bytes) -> int:
    libc = ctypes.CDLL(None, use_errno=True)
    c_arguments = [ctypes.c_long(arg) if isinstance(arg, int) else arg for arg in arguments]
    result: int = libc.syscall(*c_arguments)
    if result < 0:
        error = ctypes.get_errno()
        remedy = f"{ENV_VAR}=off starts pxd without it"
        raise OSError(error, f"the sandbox cannot be set up ({os.strerror(error)}); {remedy}")
    return result
