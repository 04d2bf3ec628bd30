"""Makes Linux look like macOS to pxd's own modules. Libraries still see Linux, which they need.

With this directory on PYTHONPATH and its `bin` on PATH, that holds for a daemon and all its
processes. The interface en0 is Wi-Fi. With DENY_LOCAL_NETWORK=1, sending to other machines fails as
without macOS' permission for that. It cannot show Metal, kqueue, launchd, or what libraries do.
"""

import ctypes
import errno
import fcntl
import mmap
import os
import socket
import struct
import sys
from collections.abc import Mapping
from types import FrameType, ModuleType
from typing import Any

ONLY_LINUX = {
    os: "memfd_create sched_getaffinity sched_setaffinity fdatasync posix_fadvise posix_fallocate "
    "pipe2 eventfd pidfd_open copy_file_range splice O_DIRECT O_TMPFILE O_PATH",
    socket: "TCP_INFO TCP_KEEPIDLE TCP_QUICKACK TCP_CORK TCP_USER_TIMEOUT SOCK_CLOEXEC "
    "SOCK_NONBLOCK SO_PEERCRED MSG_MORE AF_NETLINK AF_PACKET",
}
MISSING = object()
SEND_SPACE, MAX_SOCKET_BUFFER = 8192, 2 << 20  # net.local.stream.sendspace, kern.ipc.maxsockbuf
SYSCTLS = {
    b"machdep.cpu.brand_string": b"Apple M4 Pro\0",
    b"iogpu.wired_limit_mb": struct.pack("i", 0),
    b"vm.page_free_count": struct.pack("I", (1 << 30) // mmap.PAGESIZE),
    b"vm.page_pageable_external_count": struct.pack("I", 0),
    b"vm.page_purgeable_count": struct.pack("I", 0),
}
IFREQ = struct.Struct("16sI12x")
SIOCGIFFUNCTIONALTYPE = 0xC0000000 | IFREQ.size << 16 | ord("i") << 8 | 173  # _IOWR
WIRED, WIFI = 2, 3


def _package_of(frame: FrameType) -> str:
    return frame.f_globals.get("__name__", "").partition(".")[0]


def _asked_by_pxd(frame: FrameType | None) -> bool:
    while frame and _package_of(frame) in sys.stdlib_module_names:
        frame = frame.f_back
    return frame is not None and _package_of(frame) == "pxd"


def _disguise(module: ModuleType, answers: Mapping[str, object]) -> None:
    # Not properties: the interpreter skips those of a module once it has specialized the caller.
    def get(self: ModuleType, name: str) -> object:
        # importlib makes all new modules of the type of `sys`.
        if name not in answers or self is not module or _package_of(sys._getframe(1)) != "pxd":
            return ModuleType.__getattribute__(self, name)
        if answers[name] is MISSING:
            raise AttributeError(name)
        return answers[name]

    module.__class__ = type("module", (type(module),), {"__getattribute__": get})


def _hide_linux_files(path: Any) -> None:
    is_linux = not isinstance(path, int | None) and os.fsdecode(path).startswith(("/proc", "/sys"))
    if is_linux and _asked_by_pxd(sys._getframe(2)):
        raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)


def _stat(path: Any, *, real: Any = os.stat, **options: Any) -> os.stat_result:
    _hide_linux_files(path)
    return real(path, **options)


def _audit(event: str, args: tuple[Any, ...]) -> None:
    if event in ("open", "os.scandir", "os.listdir"):
        _hide_linux_files(args[0])
    elif event in ("socket.connect", "socket.sendto") and os.environ.get("DENY_LOCAL_NETWORK"):
        address = args[1]
        if isinstance(address, tuple) and address[0] not in ("127.0.0.1", "::1"):
            raise OSError(errno.EHOSTUNREACH, "No route to host")


def _socketpair(*args: Any, real: Any = socket.socketpair) -> Any:
    pair = real(*args)
    for end in pair:
        end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_SPACE)
    return pair


def _setsockopt(self: Any, *args: Any, real: Any = socket.socket.setsockopt) -> None:
    level, option, value = args[:3]
    is_size = level == socket.SOL_SOCKET and option in (socket.SO_SNDBUF, socket.SO_RCVBUF)
    if is_size and value > MAX_SOCKET_BUFFER:
        raise OSError(errno.ENOBUFS, "No buffer space available")
    real(self, *args)


def _ioctl(file: Any, request: int, *args: Any, real: Any = fcntl.ioctl) -> Any:
    if request != SIOCGIFFUNCTIONALTYPE:
        return real(file, request, *args)
    name, _ = IFREQ.unpack(args[0])
    return IFREQ.pack(name, WIFI if name.rstrip(b"\0") == b"en0" else WIRED)


def _sysctlbyname(name: bytes, value: int, size: Any, _new: int, _new_size: int) -> int:
    if name not in SYSCTLS or (value and size[0] < len(SYSCTLS[name])):
        return -1
    size[0] = len(SYSCTLS[name])
    if value:  # Without a buffer, the caller asks for the size.
        ctypes.memmove(value, SYSCTLS[name], size[0])
    return 0


_POINTER, _SIZE = ctypes.c_void_p, ctypes.c_size_t
ctypes.CDLL.sysctlbyname = ctypes.CFUNCTYPE(
    ctypes.c_int, ctypes.c_char_p, _POINTER, ctypes.POINTER(_SIZE), _POINTER, _SIZE
)(_sysctlbyname)
socket.socketpair, socket.socket.setsockopt, fcntl.ioctl = _socketpair, _setsockopt, _ioctl
for _supported in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
    _supported.add(_stat)
os.stat = _stat
_disguise(sys, {"platform": "darwin"})
for _module, _names in ONLY_LINUX.items():
    _disguise(_module, dict.fromkeys(_names.split(), MISSING))
sys.addaudithook(_audit)
