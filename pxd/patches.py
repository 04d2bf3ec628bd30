"""Monkey patches for third-party libraries. Each backend also has a `patches.py` of its own.

No other module may modify a library. Most patches here speed up startup by skipping imports that
pxd does not need. `CHECKED_ON` lists the library versions with which they were verified. The tests
fail on any other version, and if a patched attribute no longer exists.
"""

__lazy_modules__ = ["importlib.metadata", "tempfile"]

import os
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import reduce
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.metadata import version
from importlib.util import cache_from_source, find_spec, module_from_spec
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple, NoReturn

import msgspec

ImportStructure = dict[frozenset[str], dict[str, set[str]]]
"""What transformers' modules define: the names by module, by the packages that they need."""

TRANSFORMERS = ("5.19.0", "5.27.1")
CHECKED_ON = {
    "huggingface-hub": ("1.33.0", "2.10.0"),
    "libp2p": ("0.8.1",),
    "transformers": TRANSFORMERS,
}


class Patch(NamedTuple):
    """An attribute of a library to replace, written as ``module:attribute``.

    All methods import that module, and raise `AttributeError` if the attribute is gone: a patch
    must not silently do nothing.
    """

    target: str

    def current(self) -> Any:
        return getattr(*self._resolve())

    def apply(self, value: object) -> None:
        """Replace the attribute for the life of the process."""
        self.current()  # Raises if the attribute is gone.
        setattr(*self._resolve(), value)

    @contextmanager
    def applied(self, value: object) -> Iterator[None]:
        """Replace the attribute within a `with` block."""
        original = self.current()
        self.apply(value)
        try:
            yield
        finally:
            self.apply(original)

    def _resolve(self) -> tuple[Any, str]:
        """Return the object that has the attribute, and the attribute's name."""
        module, _, path = self.target.partition(":")
        *parents, name = path.split(".")
        return reduce(getattr, parents, import_module(module)), name


_FIND_MODELS = Patch("transformers.utils.import_utils:define_import_structure")
_HUB_TELEMETRY_OFF = Patch("huggingface_hub.constants:HF_HUB_DISABLE_TELEMETRY")
_JINJA_SANDBOX = Patch("transformers.utils.chat_template_utils:ImmutableSandboxedEnvironment")


def accept_llama_cpp_templates() -> None:
    """Make transformers render chat templates as leniently as llama.cpp does.

    Templates that are written for llama.cpp append to lists, and pass the result of `map` to
    `tojson`. transformers refuses both. It also removes a `content` of None, by which DeepSeek's
    templates recognize a call.

    Remove this when transformers renders such templates.
    """
    from jinja2 import pass_context
    from jinja2.filters import sync_do_map
    from jinja2.sandbox import ImmutableSandboxedEnvironment

    @pass_context
    def map_to_list(*args: Any, **kwargs: Any) -> list[Any]:
        return list(sync_do_map(*args, **kwargs))

    class Sandbox(ImmutableSandboxedEnvironment):
        def __init__(self, **options: Any) -> None:
            super().__init__(**options)
            self.filters["map"] = map_to_list

        def getitem(self, obj: Any, argument: Any) -> Any:
            if argument == "content" and type(obj) is dict and "tool_calls" in obj:
                return obj.get("content")
            return super().getitem(obj, argument)

        def is_safe_attribute(self, obj: Any, attr: str, value: Any) -> bool:
            changes_list = type(obj) is list and attr in ("append", "pop")
            return changes_list or super().is_safe_attribute(obj, attr, value)

    _JINJA_SANDBOX.apply(Sandbox)


@contextmanager
def alias_torchvision_processor(pillow_module: str) -> Iterator[None]:
    """Let a Pillow image processor's module stand in for its torchvision twin within a block.

    Some processors import a function from the twin that both modules have.

    Remove this when those processors import without torchvision.
    """
    torchvision_module = pillow_module.replace("_pil_", "_")
    is_aliased = torchvision_module not in sys.modules
    sys.modules.setdefault(torchvision_module, sys.modules[pillow_module])
    try:
        yield
    finally:
        if is_aliased:
            del sys.modules[torchvision_module]


@contextmanager
def skip_deep_copy(tokenizer: object) -> Iterator[None]:
    """Let transformers wrap this very `tokenizers.Tokenizer` within a block.

    It would copy it through JSON, which takes longer than building it.

    Remove this when transformers can take a `tokenizer_object` without copying it.
    """
    vars(tokenizer)["__deepcopy__"] = lambda _: tokenizer
    try:
        yield
    finally:
        del vars(tokenizer)["__deepcopy__"]


def disable_hub_telemetry() -> None:
    """Keep huggingface_hub from telling the hub which coding agent has started this process.

    Remove this when it has a setting for that, beside a variable that it reads at its import.
    """
    _HUB_TELEMETRY_OFF.apply(True)


def defer_libp2p_imports() -> None:
    """Defer libp2p's imports of its transports and discovery, which take half a second.

    Remove this when libp2p imports them lazily.
    """
    defer_package_init("libp2p")
    defer_package_init("libp2p.transport")
    defer_package_init("libp2p.security")
    # Only a type alias needs this class. `from ... import` looks for a `__path__`, too.
    defer_package_init("libp2p.transport.quic.stream", QUICStream=object, __path__=[])
    defer_imports("libp2p.crypto.rsa", "Crypto")
    defer_imports("libp2p.tools.anyio_service", "anyio")


def defer_hypercorn_imports() -> None:
    """Defer the libraries for HTTP/2 and WebSockets, which pxd does not serve.

    Remove this when hypercorn imports them lazily.
    """
    defer_imports("hypercorn", "h2", "priority", "wsproto")


def replace_unused_libp2p_dependencies() -> None:
    """Let libp2p be imported without coincurve, fastecdsa and miniupnpc, which pxd lacks.

    They are for secp256k1 keys, the secio transport and UPnP. pxd connects only through Noise, and
    every node has an Ed25519 key, so others are refused.

    Remove this when they have wheels for pxd's Python, or libp2p makes them optional.
    """

    def refuse_key(*_: object) -> NoReturn:
        raise ValueError("pxd does not support secp256k1 keys")

    coincurve = ModuleType("coincurve")
    vars(coincurve).update(PublicKey=refuse_key, PrivateKey=refuse_key)
    # Only secio imports fastecdsa, and libp2p needs no more of that module than these names.
    secio = ModuleType("libp2p.security.secio.transport")
    vars(secio).update(ID="/secio/1.0.0", Transport=None)
    for module in (coincurve, secio, ModuleType("miniupnpc")):
        sys.modules.setdefault(module.__name__, module)


def hide_torch() -> None:
    """Make PyTorch look uninstalled to this process.

    transformers imports it wherever it finds it, even for a tokenizer. That takes longer than the
    rest of a start, and 200 MB.

    Remove this when transformers loads a tokenizer without PyTorch.
    """
    sys.modules.setdefault("torch", None)  # type: ignore[arg-type]


def unhide_torch() -> bool:
    """Undo `hide_torch`, and return whether PyTorch is installed.

    transformers remembers that it was not, so it is imported anew. Code that has imported it before
    keeps the old modules.
    """
    is_hidden = "torch" in sys.modules and sys.modules["torch"] is None
    if is_hidden:
        del sys.modules["torch"]
        if find_spec("torch") is None:
            hide_torch()
            return False
        for name in [name for name in sys.modules if name.partition(".")[0] == "transformers"]:
            del sys.modules[name]
        cache_transformers_index()
    return "torch" in sys.modules or find_spec("torch") is not None


def defer_package_init(package: str, **names: object) -> None:
    """Defer the `__init__` of `package`, so that its submodules can be imported cheaply.

    The `__init__` runs on the first access to an attribute of the package other than `names`.
    """
    spec = find_spec(package)
    if package in sys.modules or spec is None or spec.loader is None:
        return
    loader = spec.loader
    module = module_from_spec(spec)

    def load_on_first_access(name: str) -> Any:
        del module.__getattr__  # Run only once.
        loader.exec_module(module)
        return getattr(module, name)

    vars(module).update(names)
    module.__getattr__ = load_on_first_access  # type: ignore[method-assign]
    sys.modules[package] = module


class _LazyImports:
    """Gives the modules of a library the `__lazy_modules__` that it could have declared itself."""

    def __init__(self, importer: str, imported: tuple[str, ...]) -> None:
        self._importer = f"{importer}."
        self._imported = tuple(f"{name}." for name in imported)

    def __contains__(self, name: str) -> bool:
        return f"{name}.".startswith(self._imported)

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, _target: ModuleType | None = None, /
    ) -> ModuleSpec | None:
        if not f"{fullname}.".startswith(self._importer):
            return None
        spec = PathFinder.find_spec(fullname, path)
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            module = ModuleType(fullname)
            vars(module)["__lazy_modules__"] = self
            vars(spec.loader)["create_module"] = lambda _: module
        return spec


def defer_imports(importer: str, *imported: str) -> None:
    """Have a package or module, which is not imported yet, import these only on first use.

    Each name includes its submodules. Before Python 3.15, this has no effect.
    """
    sys.meta_path.insert(0, _LazyImports(importer, imported))


def pose_as_command(command: list[str]) -> str:
    """Prepare a forked process to run `python -m MODULE ARGUMENTS`, and return the module."""
    module, *arguments = command[command.index("-m") + 1 :]
    sys.argv[1:] = arguments
    sys.orig_argv = command
    # runpy warns of a module that is imported already.
    sys.modules.pop(f"{module}.__main__", None)
    if not hasattr(sys.modules.get(module), "__path__"):
        sys.modules.pop(module, None)
    return module


def cache_transformers_index() -> None:
    """Speed up `import transformers` by caching its list of models on disk.

    Without this, every import scans the 2,800 model files twice, which takes most of its time. The
    cache is stored in `__pycache__`, and is written only where bytecode would be.

    Remove this when transformers ships that list:
    https://github.com/huggingface/transformers/issues/44246
    """
    spec = find_spec("transformers")
    if "transformers" in sys.modules or spec is None or spec.origin is None:
        return
    # pxd gives transformers only local files, and the hub's client takes 0.3 s to import.
    defer_imports("transformers", "huggingface_hub", "httpx2", "transformers.utils.hub")
    defer_imports("tqdm.asyncio", "asyncio")
    # Use an empty package for now: the real `__init__` would read the files before the patch.
    package: Any = module_from_spec(spec)
    release = version("transformers")
    package.__version__ = release
    sys.modules["transformers"] = package
    try:
        scan_files = _FIND_MODELS.current()
        import_utils: Any = import_module("transformers.utils.import_utils")
    finally:
        del sys.modules["transformers"]
    models = Path(spec.origin).parent / "models"
    models_init = models / "__init__.py"
    index_path = Path(cache_from_source(str(models_init))).with_name(f"pxd-index-{release}.json")

    def cached_import_structure(path: str | Path, prefix: str | None = None) -> ImportStructure:
        if Path(path) not in (models, models_init):
            return scan_files(path, prefix)  # type: ignore[no-any-return]
        structure = _read_index(index_path)
        if structure is None:
            structure = scan_files(path)
            _write_index(index_path, structure)
        module_prefix = f"{prefix}." if prefix else ""
        return {
            required_packages: {module_prefix + module: names for module, names in modules.items()}
            for required_packages, modules in structure.items()
        }

    # Not `Patch.apply`: transformers is out of `sys.modules` again, until its real import.
    import_utils.define_import_structure = cached_import_structure


_INDEX = list[tuple[frozenset[str], dict[str, set[str]]]]


def _read_index(index_path: Path) -> ImportStructure | None:
    try:
        return dict(msgspec.json.decode(index_path.read_bytes(), type=_INDEX))
    except (OSError, msgspec.MsgspecError):
        return None


def _write_index(index_path: Path, structure: ImportStructure) -> None:
    if sys.dont_write_bytecode:
        return
    # Without write permission there is no index, and each import reads the files.
    with suppress(OSError):
        index_path.parent.mkdir(exist_ok=True)
        descriptor, scratch = tempfile.mkstemp(dir=index_path.parent)
        with open(descriptor, "wb") as file:
            file.write(msgspec.json.encode([*structure.items()]))
        os.chmod(scratch, 0o644)
        os.replace(scratch, index_path)
