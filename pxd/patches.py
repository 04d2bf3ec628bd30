"""All that pxd replaces in libraries, unless it is for one backend: each has its own `patches.py`.

No other module changes a library's modules or classes. A function's docstring gives its reason, and
`CHECKED_ON` the releases on which it was checked. Tests fail with any other release, and if the
name of a `Patch` is gone. Most patches here keep libraries from importing what pxd does not use.
"""

import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import reduce
from importlib import import_module
from importlib.metadata import version
from importlib.util import cache_from_source, find_spec, module_from_spec
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

Structure = dict[frozenset[str], dict[str, set[str]]]
"""What transformers' modules define: the names by module, by the packages that they need."""

TRANSFORMERS = ("5.19.0", "5.23.0")
CHECKED_ON = {
    "huggingface-hub": ("1.33.0", "2.4.0"),
    "libp2p": ("0.8.1",),
    "transformers": TRANSFORMERS,
}


class Patch(NamedTuple):
    """A name of a library, as ``module:attribute``. All methods import that module, and raise
    `AttributeError` if the name is gone: a patch must not silently do nothing."""

    target: str

    def current(self) -> Any:
        return getattr(*self._place())

    def apply(self, value: object) -> None:
        """Replace it for the life of the process."""
        self.current()
        setattr(*self._place(), value)

    @contextmanager
    def applied(self, value: object) -> Iterator[None]:
        """Replace it meanwhile."""
        before = self.current()
        self.apply(value)
        try:
            yield
        finally:
            self.apply(before)

    def _place(self) -> tuple[Any, str]:
        module, _, path = self.target.partition(":")
        *parents, name = path.split(".")
        return reduce(getattr, parents, import_module(module)), name


_FIND_MODELS = Patch("transformers.utils.import_utils:define_import_structure")
_CHUNK_SIZE = Patch("huggingface_hub.constants:DOWNLOAD_CHUNK_SIZE")
_UNSHARED_BLOBS = Patch("huggingface_hub.constants:HF_HUB_DISABLE_SHARED_BLOBS")
_JINJA_SANDBOX = Patch("transformers.utils.chat_template_utils:ImmutableSandboxedEnvironment")


def accept_llama_cpp_templates() -> None:
    """Templates that are written for llama.cpp append to lists, and pass the result of `map` to
    `tojson`. transformers refuses both. It also removes a `content` of None, by which DeepSeek's
    templates recognise a call."""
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


def download_in_chunks_of(size: int) -> None:
    """The hub's client would lose 10 MB when a connection breaks."""
    _CHUNK_SIZE.apply(size)


def keep_blobs_unshared() -> None:
    """In the store that all of the hub's repositories share, a file has no single owner."""
    _UNSHARED_BLOBS.apply(True)


@contextmanager
def without_torchvision(pillow_module: str) -> Iterator[None]:
    """Meanwhile, the module of an image processor for Pillow also stands for its twin, which needs
    torchvision. Some processors import a function from the twin; both have it."""
    twin = pillow_module.replace("_pil_", "_")
    borrows = twin not in sys.modules
    sys.modules.setdefault(twin, sys.modules[pillow_module])
    try:
        yield
    finally:
        if borrows:
            del sys.modules[twin]


def postpone_libp2p() -> None:
    """Each would import the library's transports and its discovery, which takes half a second."""
    postpone("libp2p")
    postpone("libp2p.transport")


def without_torch() -> None:
    """Make PyTorch look uninstalled to this process.

    transformers imports it wherever it finds it, even for a tokenizer. That takes longer than the
    rest of a start, and 200 MB.
    """
    sys.modules.setdefault("torch", None)  # type: ignore[arg-type]


def with_torch() -> bool:
    """Undo `without_torch`, and return whether PyTorch is installed.

    transformers remembers that it was not, so it is imported anew. Code that has imported it before
    keeps the old modules.
    """
    if sys.modules.get("torch", True) is None:
        del sys.modules["torch"]
        if find_spec("torch") is None:
            without_torch()
            return False
        for name in [name for name in sys.modules if name.partition(".")[0] == "transformers"]:
            del sys.modules[name]
        index_transformers()
    return "torch" in sys.modules or find_spec("torch") is not None


def postpone(package: str, **names: object) -> None:
    """Let modules of `package` be imported without all that its `__init__` imports. That runs once
    somebody needs a name from it other than `names`."""
    spec = find_spec(package)
    if package in sys.modules or spec is None or spec.loader is None:
        return
    loader, module = spec.loader, module_from_spec(spec)

    def run(name: str) -> Any:
        del module.__getattr__
        loader.exec_module(module)
        return getattr(module, name)

    vars(module).update(names)
    module.__getattr__ = run  # type: ignore[method-assign]
    sys.modules[package] = module


def index_transformers() -> None:
    """Have transformers find its models in an index.

    Otherwise each import reads the 2,800 files of all models twice, which takes most of its time.
    The index lies beside Python's bytecode, and is written and left out under the same conditions.
    """
    spec = find_spec("transformers")
    if "transformers" in sys.modules or spec is None or spec.origin is None:
        return
    # Its `__init__` would read the files before anybody could change how.
    package: Any = module_from_spec(spec)
    package.__version__ = release = version("transformers")
    sys.modules["transformers"] = package
    try:
        read_files = _FIND_MODELS.current()
        import_utils: Any = import_module("transformers.utils.import_utils")
    finally:
        del sys.modules["transformers"]
    models = Path(spec.origin).parent / "models"
    start = models / "__init__.py"
    index = Path(cache_from_source(str(start))).with_name(f"pxd-index-{release}.json")

    def define(path: str | Path, prefix: str | None = None) -> Structure:
        if Path(path) not in (models, start):
            return read_files(path, prefix)  # type: ignore[no-any-return]
        found = _read(index)
        if found is None:
            found = read_files(path)
            _write(index, found)
        before = f"{prefix}." if prefix else ""
        return {
            needs: {before + module: names for module, names in modules.items()}
            for needs, modules in found.items()
        }

    import_utils.define_import_structure = define


_INDEX = list[tuple[frozenset[str], dict[str, set[str]]]]


def _read(index: Path) -> Structure | None:
    try:
        return dict(msgspec.json.decode(index.read_bytes(), type=_INDEX))
    except (OSError, msgspec.MsgspecError):
        return None


def _write(index: Path, found: Structure) -> None:
    if sys.dont_write_bytecode:
        return
    # Whoever may not write there reads the files each time.
    with suppress(OSError):
        index.parent.mkdir(exist_ok=True)
        descriptor, scratch = tempfile.mkstemp(dir=index.parent)
        with open(descriptor, "wb") as file:
            file.write(msgspec.json.encode([*found.items()]))
        os.chmod(scratch, 0o644)
        os.replace(scratch, index)
