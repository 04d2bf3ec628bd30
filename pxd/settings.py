"""Defines the settings of a daemon, and where it keeps its files."""

import hashlib
import ipaddress
import math
import os
import re
import shlex
import socket
import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Literal, NamedTuple, get_args

import msgspec
import platformdirs

from pxd.bounds import MAX_DEVICES
from pxd.units import parse_duration, parse_signed_duration, parse_size

DEFAULT_HTTP = "127.0.0.1:8470"
DEFAULT_LISTEN = "*:8471"
DEMO_MODEL = "demo"
DEFAULT_ALIAS = "default"
"""The model with this alias is the default model."""
GGUF = ".gguf"
"""The suffix of llama.cpp's model files."""
DEFAULT_LEAVE_TIMEOUT_S = 20.0
MAX_KEEP_ALIVE_S = 1e9

SERVICE_DATA_DIR = Path("/var/lib/pxd")
"""The data directory of the service that root installs. Only root can read it."""
SERVICE_ADDRESS = Path("/run/pxd/daemon.json")
"""Where that service publishes its URL for all users."""
SERVICE_UNIT = Path("/etc/systemd/system/pxd.service")
LAUNCHD_LABEL = "dev.pxd"

LogLevel = Literal["debug", "info", "warning", "error"]
ExecutorChoice = Literal["auto", "mlx", "torch", "sglang", "llama.cpp"]
FastPathName = Literal[
    "async-decode",
    "batched-decode",
    "cuda-graphs",
    "device-top-k",
    "flash-attention",
    "mlx-speculation",
    "mtp",
    "op-offload",
    "prepared-steps",
    "run-ahead",
    "state-snapshots",
]
FAST_PATHS: tuple[FastPathName, ...] = get_args(FastPathName)


class NoHome(Exception):
    """A path needs a home or working directory that is missing; the message says what to do."""


def default_data_dir() -> Path:
    """Return the platform's data directory for pxd. Raises `NoHome`."""
    try:
        path = Path(platformdirs.user_data_dir("pxd", appauthor=False))
    except RuntimeError:
        path = Path()  # relative, and so refused below
    if path.is_absolute():
        return path
    raise NoHome(
        "this user has no home directory: name a data directory with --data-dir DIR or "
        "PXD_DATA_DIR, or set HOME"
    )


def data_dir_option(path: Path) -> str:
    """Return the option that selects this data directory, or "" for the default one."""
    try:
        if path == default_data_dir():
            return ""
    except NoHome:
        pass
    return f" --data-dir {shlex.quote(str(path))}"


def expand_home(path: Path) -> Path:
    """Replace `~` or `~user` with the directory. Raises `NoHome` if there is none."""
    try:
        return path.expanduser()
    except RuntimeError as error:
        raise NoHome(f"cannot expand {path}; use the full path") from error


def absolute_path(path: Path) -> Path:
    """Return a path that stays valid without the working directory. Raises `NoHome`.

    Only the part up to the last `..` is resolved, since a link after it may be pointed elsewhere.
    """
    try:
        path = expand_home(path).absolute()
    except FileNotFoundError as error:
        raise NoHome(f"the current folder was deleted; use the full path of {path}") from error
    for prefix in (path, *path.parents):
        if prefix.name == "..":
            return prefix.resolve() / path.relative_to(prefix)
    return path


def ensure_usable_home(data_dir: Path) -> None:
    """Set `HOME` to `data_dir` if this user has no usable home, so that libraries can cache files.

    A read-only home is usable if it already has caches.
    """
    home = Path(os.path.expanduser("~"))
    exists = home.is_absolute() and home.is_dir()
    is_usable = exists and (os.access(home, os.W_OK | os.X_OK) or (home / ".cache").is_dir())
    if not is_usable:
        os.environ["HOME"] = str(data_dir)


def default_name() -> str:
    return socket.gethostname().split(".")[0][:64] or "node"


class StartupError(Exception):
    """The daemon cannot start; the message says what to do."""


class Option(msgspec.Struct, frozen=True):
    """How `pxd start` offers a setting: its help, the name for its value, and the allowed values.

    `flag` is the option's name if it differs from the setting's. `default` describes a default that
    is determined at the start. `env` is a variable that also sets it. `parse` reads a number with a
    unit.
    """

    help: str
    metavar: str | None = None
    min: float | None = None
    max: float | None = None
    flag: str = ""
    default: str = ""
    env: str | None = None
    parse: Callable[[str], float] | None = None


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """One daemon's settings, each with its text in `pxd start --help`.

    `http` and `listen` are HOST:PORT. None means the default port, or any free one if that is
    taken. The host `*` of `listen` stands for all addresses, IPv4 and IPv6. Sizes are in GiB,
    durations in seconds.
    """

    model: Annotated[
        str | None,
        Option("Pin this model in place of any others.", "MODEL"),
    ] = None
    join: Annotated[
        str | None,
        Option(
            "Join a cluster with a ticket from `pxd ticket`. Leave the ticket out to paste it or "
            "pipe it in, since other accounts can read a command line.",
            "[TICKET]",
            env="PXD_JOIN",
        ),
    ] = None
    data_dir: Annotated[
        Path,
        Option(
            "Directory for pxd's keys and state. Each pxd on a machine needs its own.",
            "DIR",
            env="PXD_DATA_DIR",
        ),
    ]
    models_dir: Annotated[
        str | None,
        Option(
            "Keep downloaded models in this directory, such as on a larger disk. Default: the data "
            "directory.",
            "DIR",
            env="PXD_MODELS_DIR",
        ),
    ] = None
    http: Annotated[
        str | None,
        Option(
            "Address for the API and the web page. The host or the port can be omitted.",
            "HOST:PORT",
            default=DEFAULT_HTTP,
        ),
    ] = None
    open: Annotated[
        bool,
        Option(
            "Accept remote clients without an API key when using --http or a proxy. `pxd share` "
            "always requires a key."
        ),
    ] = False
    known_hosts: Annotated[
        str,
        Option(
            "Extra host names for the API, comma-separated. Other names are rejected, to prevent "
            "DNS rebinding.",
            "NAMES",
        ),
    ] = ""
    cors: Annotated[
        str,
        Option(
            "Allowed CORS origins, comma-separated; * is a wildcard, as in http://*.home.arpa.",
            "ORIGINS",
        ),
    ] = ""
    fetch_images: Annotated[
        bool,
        Option(
            "Allow image URLs in requests (public addresses only). By default, images must be "
            "sent as base64."
        ),
    ] = False
    tls_cert: Annotated[
        str | None, Option("Serve the API over TLS with this certificate (PEM).", "FILE")
    ] = None
    tls_key: Annotated[
        str | None, Option("The certificate's private key, if it is a separate file.", "FILE")
    ] = None
    listen: Annotated[
        str | None,
        Option("Address for connections from other machines.", "HOST:PORT", default=DEFAULT_LISTEN),
    ] = None
    announce: Annotated[
        str,
        Option(
            "Public addresses of this machine, if it is behind NAT: HOST, HOST:PORT or a "
            "multiaddr, comma-separated. Forward the --listen port and the one after it.",
            "ADDRESSES",
        ),
    ] = ""
    name: Annotated[str, Option("Name of this machine.", "NAME", default="the hostname")]
    memory: Annotated[
        float | None,
        Option(
            "Memory limit for all of pxd's processes, such as 8GB. With 0, pxd serves "
            "the API but runs no models.",
            "SIZE",
            parse=parse_size,
            default="free GPU memory, or up to 75% of RAM",
            min=0,
            max=1e6,
        ),
    ] = None
    layers: Annotated[
        str | None,
        Option(
            "Run exactly these layers of each pinned model, counting from 1: 1-16, or 17- for "
            "the rest. Pinned chat models then run only on machines with this option, so their "
            "ranges must cover all layers.",
            "FIRST-LAST",
        ),
    ] = None
    max_layers: Annotated[
        int | None,
        Option("Max layers of a model on each device.", "N", min=1, max=4096),
    ] = None
    max_requests: Annotated[
        int | None,
        Option(
            "Max concurrent requests per pipeline; the rest are queued. The lowest limit among a "
            "pipeline's machines applies.",
            "N",
            min=1,
            max=65536,
        ),
    ] = None
    kv_offload: Annotated[
        float | None,
        Option(
            "Disk space for the KV cache of recent conversations, so that they resume quickly "
            "after a model is unloaded. It takes at most half of the free disk. 0 disables and "
            "deletes it.",
            "SIZE",
            parse=parse_size,
            default="GPU memory",
            min=0,
            max=1e6,
        ),
    ] = None
    keep_alive: Annotated[
        float,
        Option(
            "Unload an unpinned model after it has been idle this long; -1 for never. Applies to "
            "models requested through this machine.",
            "TIME",
            parse=parse_signed_duration,
            default="5m",
            min=-1,
            max=MAX_KEEP_ALIVE_S,
        ),
    ] = 300.0
    leave_timeout: Annotated[
        float,
        Option(
            "How long `pxd stop` and `pxd restart` wait for running requests, and for other "
            "machines to take over. With 0, pxd does not wait to save conversations either.",
            "TIME",
            parse=parse_duration,
            default="20s",
            min=0,
            max=3600,
        ),
    ] = DEFAULT_LEAVE_TIMEOUT_S
    speculate: Annotated[
        Literal["on", "off"],
        Option(
            "Speculative decoding, with prompt lookup and the model's MTP head. It pauses when "
            "it does not help. A pipeline uses the setting of its first machine."
        ),
    ] = "on"
    executor: Annotated[
        ExecutorChoice,
        Option(
            "Engine for safetensors models. auto picks mlx on a Mac, sglang on NVIDIA GPUs if "
            "it supports the model, and otherwise torch, or mlx without it. GGUF always runs "
            "on llama.cpp; choosing llama.cpp limits the machine to GGUF.",
            "ENGINE",
        ),
    ] = "auto"
    disable: Annotated[
        str,
        Option(f"Turn off these fast paths, comma-separated: {', '.join(FAST_PATHS)}.", "PATHS"),
    ] = ""
    devices: Annotated[
        str,
        Option(
            "Devices to use, such as cuda:0,cuda:1,cpu. auto uses all GPUs, and the CPU only if "
            "a model needs it to fit, or gains speed or much context from it.",
            "LIST",
        ),
    ] = "auto"
    tensor_parallel: Annotated[
        int,
        Option(
            "Use N NVIDIA GPUs of this machine as one device (tensor parallelism). Needs SGLang. "
            "Those GPUs then run no GGUF files and no drafters.",
            "N",
            min=1,
            max=8,
            flag="--tp",
        ),
    ] = 1
    priority: Annotated[
        int,
        Option(
            "Leader election priority; the highest wins. Raise it on a machine that is always on.",
            "N",
            min=-1000,
            max=1000,
        ),
    ] = 0
    mdns: Annotated[
        bool, Option("Discover other machines on the LAN with mDNS.", flag="--mdns/--no-mdns")
    ] = True
    relay: Annotated[
        bool,
        Option(
            "Be the first choice to relay traffic for machines that cannot reach each other, and "
            "let machines join through this one. They must all be able to reach it."
        ),
    ] = False
    log_level: Annotated[LogLevel, Option("debug, info, warning or error.", "LEVEL")] = "info"
    log_requests: Annotated[
        bool,
        Option("Log each request's key, model, token counts and speed, but never its content."),
    ] = False

    @property
    def is_endpoint(self) -> bool:
        """Whether the node only serves the API (`--memory 0`), without devices or executors."""
        return self.memory == 0

    @property
    def keep_alive_s(self) -> float:
        """`keep_alive`, but infinite for no limit."""
        return self.keep_alive if self.keep_alive >= 0 else math.inf

    @property
    def files(self) -> "DataFiles":
        return DataFiles(self.data_dir, self.models_dir)


class DataFiles:
    """Names the files in a data directory."""

    def __init__(self, root: Path, models_dir: str | None = None) -> None:
        self.root = root
        self.format = root / "format"
        self.node_key = root / "node.key"
        self.cluster_key = root / "cluster.key"
        self.bans = root / "bans.json"
        self.api_keys = root / "api-keys.json"
        self.model_settings = root / "model-settings.json"
        self.state_origin = root / "state-origin.json"
        self.dropped_state = root / "dropped-state"
        self.launch_key = root / "launch.key"
        self.cache_key = root / "cache.key"
        self.browser_sessions = root / "browser-sessions.json"
        self.sharing = root / "sharing.json"
        self.state = root / "state.json"
        self.peers = root / "peers.json"
        self.former_members = root / "former-members.json"
        self.hardware = root / "hardware.json"
        self.config = root / "config.toml"
        self.chat_history = root / "chat_history"
        self.agent_settings = root / "agent-settings"
        self.lock = root / "daemon.lock"
        self.daemon = root / "daemon.json"
        self.log = root / "pxd.log"
        self.events = root / "events.json"
        self.usage = root / "usage"
        # `daemon_fallback` stands in for `daemon.json` if the data directory accepts no new files.
        digest = hashlib.sha256(os.fsencode(absolute_path(root))).hexdigest()[:16]
        runtime = Path(os.environ.get("XDG_RUNTIME_DIR") or tempfile.gettempdir())
        self.daemon_fallback = runtime / f"pxd-{os.getuid()}-{digest}.json"
        self.store = Path(models_dir or root, "pxd-models")
        self.store_location = root / "models-location"
        self.own_revisions = root / "own-revisions"
        self.old_cache = root / "cache"
        self.old_kv_tier = root / "kv-tier"
        self.old_models = root / "old-models.json"
        self.checks = root / "checks"
        self.descriptions = root / "descriptions"
        self.scratch = root / "scratch"
        self.kv_offload = root / "kv-offload"


def is_loopback(host: str) -> bool:
    """Whether only this machine can reach an address or a name."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def parse_fast_paths(value: str) -> list[str]:
    """Return the names in `--disable`. Raises ValueError with a helpful message."""
    names = [name.strip() for name in value.split(",") if name.strip()]
    if unknown := [name for name in names if name not in FAST_PATHS]:
        raise ValueError(f"unknown fast path {unknown[0]!r}; choose from {', '.join(FAST_PATHS)}")
    return names


class DeviceSelection(NamedTuple):
    gpu_indices: tuple[int, ...]
    num_cpus: int


def parse_devices(value: str) -> DeviceSelection | None:
    """Parse `--devices`, such as "cuda:0,cuda:1,cpu". Returns None for `auto`.

    Raises ValueError with a helpful message.
    """
    if value == "auto":
        return None
    names = [name.strip() for name in value.split(",")]
    if len(names) > MAX_DEVICES:
        raise ValueError(f"a machine has at most {MAX_DEVICES} devices")
    gpus = []
    for name in names:
        if name == "cpu":
            continue
        match = re.fullmatch(r"(?:cuda|rocm|vulkan):([0-9]{1,3})", name)
        if not match:
            raise ValueError(
                f"{name!r} is not a device; use auto or a list such as cuda:0,cuda:1,cpu"
            )
        if int(match[1]) in gpus:
            raise ValueError(f"{name} is listed twice")
        gpus.append(int(match[1]))
    return DeviceSelection(tuple(gpus), names.count("cpu"))


def parse_endpoint(value: str) -> tuple[str, int]:
    """Split HOST:PORT; IPv6 hosts need brackets. Raises ValueError with a helpful message."""
    host, separator, port = value.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not separator or not host or not port.isdecimal() or int(port) > 65535:
        raise ValueError(f"{value!r} is not HOST:PORT, for example 127.0.0.1:8470 or [::1]:8470")
    return host, int(port)


def complete_endpoint(value: str, default: str) -> str:
    """Complete HOST, PORT or :PORT to HOST:PORT, with the missing part from `default`.

    An IPv6 host needs brackets only beside a port. Raises ValueError with a helpful message.
    """
    text = value.removeprefix("http://").removesuffix("/")
    with suppress(ValueError):
        text = f"[{ipaddress.IPv6Address(text)}]"  # Put a bare IPv6 address in brackets.
    # An optional host ([IPv6], a name or IPv4 address, or *), then an optional :PORT.
    match = re.fullmatch(r"(\[[\w:.%-]+\]|[\w.-]+|\*)?(?::([0-9]{1,5}))?", text, re.ASCII)
    host, port = match.groups() if match else (None, None)
    if host and host.isdecimal() and not port:
        port = host
        host = None
    if not (host or port) or int(port or 0) > 65535:
        raise ValueError(
            f"{value!r} is not HOST:PORT, HOST or PORT, for example 0.0.0.0 or [::1]:8470"
        )
    default_host, _, default_port = default.rpartition(":")
    return f"{host or default_host}:{port or default_port}"
