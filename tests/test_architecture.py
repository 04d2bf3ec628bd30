"""Enforces the import rules: layers, no cycles, a pure core, tensor libraries in backends only."""

import ast
import re
import sys
from collections.abc import Iterator, Mapping
from functools import cache
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
MODULES = sorted((ROOT / "pxd").rglob("*.py"))

LAYERS = (
    "__init__ version docs",
    "bounds model_options request_options wire framing server_events "
    "settings identity patches units text atomic_write token_bucket",
    "scheduler",
    "pipeline",
    "cluster planning",
    "control",
    "machine api_types",
    "models chat p2p",
    "views",
    "store",
    "executors",
    "stages",
    "worker",
    "backends",
    "serving",
    "admin",
    "doctor bench",
    "api",
    "web",
    "daemon",
    "cli",
    "__main__",
)
"""The packages and top-level modules of pxd, lowest first. None may import from a higher layer."""
LAYER = {name: level for level, names in enumerate(LAYERS) for name in names.split()}
SERVER_SIDE = {"api", "web"}
"""The CLI reaches these over HTTP. What it shares with them is in `api_types` and `views`."""
WORKER_SIDE = {"worker", "backends"}
"""These run only in an executor's process. The daemon reaches them through `executors`."""

PURE_PACKAGES = {"cluster", "planning", "scheduler", "pipeline", "control", "stages"}
PURE_MODULES = ("pxd.store.core", "pxd.executors.protocol", "pxd.executors.baseline")
"""The pure parts of other packages. Above `control`, a pure package may import only these."""
PURE_THIRD_PARTY = {"msgspec", "numpy"}
IMPURE_STDLIB = {
    "asyncio",
    "concurrent",
    "datetime",
    "multiprocessing",
    "os",
    "random",
    "secrets",
    "selectors",
    "shutil",
    "signal",
    "socket",
    "subprocess",
    "tempfile",
    "threading",
    "time",
    "urllib",
    "uuid",
}
TENSOR_LIBRARIES = {"mlx", "mlx_lm", "torch", "sglang"}


@cache
def nodes_of(source: str) -> list[ast.AST]:
    return [*ast.walk(ast.parse(source))]


def teardown_module() -> None:
    nodes_of.cache_clear()


def imported(source: str, module: str) -> Iterator[str]:
    """Full names of everything a module imports, also inside functions and conditions."""
    for node in nodes_of(source):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = node.module or ""
            if node.level:
                parent = module.split(".")[: -node.level]
                base = ".".join([*parent, base] if base else parent)
            # `from pxd import wire` names the module `pxd.wire`.
            yield from (f"{base}.{alias.name}" for alias in node.names)


def package_of(name: str) -> str:
    parts = name.split(".")
    return parts[1] if len(parts) > 1 else "__init__"


def may_import(importer: str, target: str) -> bool:
    if importer == "cli" and target in SERVER_SIDE:
        return False
    if target in WORKER_SIDE and importer not in WORKER_SIDE:
        return False
    # Unknown targets are names in `pxd` itself, such as `pxd.__version__`.
    return LAYER.get(target, 0) <= LAYER[importer]


def violations(source: str, module: str) -> list[str]:
    """The rules that a module with this source breaks."""
    package = package_of(module)
    if package not in LAYER:
        return [f"{module}: `{package}` is in no layer"]
    found = []
    for name in imported(source, module):
        top = name.split(".")[0]
        if top == "pxd":
            if not may_import(package, package_of(name)):
                found.append(f"{module} must not import {name}")
            elif package in PURE_PACKAGES and not is_pure_in_pxd(name):
                found.append(f"{module} is in a pure package and imports {name}")
        elif top in TENSOR_LIBRARIES and package != "backends":
            found.append(f"{module} imports {name}, a tensor library, outside backends/")
        elif (package in PURE_PACKAGES or module.startswith(PURE_MODULES)) and not is_pure(top):
            found.append(f"{module} is in a pure package and imports {name}")
    return found


def import_graph(sources: Mapping[str, str]) -> list[tuple[str, str]]:
    """List (module, a module of `sources` that it imports)."""
    edges = []
    for module, source in sources.items():
        for name in imported(source, module):
            while name and name not in sources:
                name = name.rpartition(".")[0]
            if name:
                edges.append((module, name))
    return edges


def find_cycle(edges: list[tuple[str, str]], within: str, depth: int | None) -> list[str]:
    """An import cycle among the modules whose names start with `within`; empty if there is none.

    Modules that share the first `depth` parts of their names count as one.
    """
    graph: TopologicalSorter[str] = TopologicalSorter()
    for edge in edges:
        importer, target = (".".join(module.split(".")[:depth]) for module in edge)
        if importer != target and all(module.startswith(within) for module in edge):
            graph.add(target, importer)
    try:
        graph.prepare()
    except CycleError as error:
        return list(error.args[1])
    return []


def is_pure(top: str) -> bool:
    in_stdlib = top in sys.stdlib_module_names and top not in IMPURE_STDLIB
    return in_stdlib or top in PURE_THIRD_PARTY


def is_pure_in_pxd(name: str) -> bool:
    is_below = LAYER.get(package_of(name), 0) <= LAYER["control"]
    return is_below or package_of(name) in PURE_PACKAGES or name.startswith(PURE_MODULES)


def module_name(path: Path) -> str:
    parts = path.relative_to(ROOT).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


def test_module_scan_includes_known_pxd_modules() -> None:
    assert {"pxd.wire", "pxd.cluster", "pxd.cluster.records"} <= {module_name(p) for p in MODULES}


@pytest.mark.parametrize("path", MODULES, ids=module_name)
def test_module_obeys_layering_and_purity_import_rules(path: Path) -> None:
    assert violations(path.read_text(), module_name(path)) == []


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("pxd.planning.x", "from pxd.p2p import network"),
        ("pxd.cluster.x", "import pxd.executors.protocol"),
        ("pxd.wire", "from pxd.cluster.records import Device"),
        ("pxd.serving.x", "from pxd import daemon"),
        ("pxd.serving.x", "from ..api import daemon"),
        ("pxd.api.x", "import mlx.core as mx"),
        ("pxd.models.x", "def f():\n    from mlx_lm import load"),
        ("pxd.scheduler.x", "if TYPE_CHECKING:\n    import trio"),
        ("pxd.scheduler.x", "import time"),
        ("pxd.pipeline.x", "import trio"),
        ("pxd.stages.x", "import trio"),
        ("pxd.stages.x", "from pxd.executors.worker_process import WorkerExecutor"),
        ("pxd.pipeline.x", "from pxd.cluster.plans import PipelinePlan"),
        ("pxd.cluster.x", "from random import Random"),
        ("pxd.planning.x", "import numpy\nimport httpx"),
        ("pxd.daemon.node", "import pxd.cli.main"),
        ("pxd.web.x", "from pxd.cli import output"),
        ("pxd.api.x", "from pxd.web import routes"),
        ("pxd.cli.x", "from pxd.api.daemon import Daemon"),
        *(
            (f"pxd.{package}.x", "from pxd.executors import protocol")
            for package in ("models", "chat", "machine")
        ),
        ("pxd.serving.x", "from pxd.backends.mlx import loader"),
        ("pxd.daemon.x", "def f():\n    from pxd.worker.engine import Engine"),
        ("pxd.worker.x", "from pxd.backends.torch import patches"),
        ("pxd.worker.x", "import torch"),
        ("pxd.serving.x", "from pxd.admin.status import view"),
        ("pxd.attic.x", ""),
    ],
)
def test_import_checker_flags_forbidden_imports(module: str, source: str) -> None:
    assert len(violations(source, module)) == 1


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("pxd.cluster.x", "import math\nimport msgspec\nfrom pxd.wire import Count"),
        ("pxd.planning.x", "import numpy as np\nfrom pxd.cluster.plans import Plan"),
        (
            "pxd.p2p.x",
            "import trio, libp2p\nfrom pxd.cluster.membership.membership import Membership",
        ),
        ("pxd.backends.mlx.x", "import mlx.core as mx\nfrom pxd import wire"),
        ("pxd.machine.hardware", "from pxd import __version__\nimport time"),
        ("pxd.daemon.node", "from pxd.api.http import server\nfrom pxd.serving import head"),
        ("pxd.cli.x", "from pxd.daemon.node import Node\nfrom pxd.views.status import Overview"),
    ],
)
def test_import_checker_accepts_allowed_imports(module: str, source: str) -> None:
    assert violations(source, module) == []


def test_there_is_no_import_cycle() -> None:
    edges = import_graph({module_name(path): path.read_text() for path in MODULES})
    assert find_cycle(edges, "pxd", None) == [], "between modules"
    assert find_cycle(edges, "pxd", 2) == [], "between packages"
    for package in ("serving", "admin"):
        assert find_cycle(edges, f"pxd.{package}.", 3) == [], f"between the parts of {package}/"


def test_pipeline_imports_at_most_12000_lines() -> None:
    """That is all that somebody who changes a step has to read."""
    sources = {module_name(path): path.read_text() for path in MODULES}
    edges = import_graph(sources)
    reached = {module for module in sources if package_of(module) == "pipeline"}
    while more := {target for importer, target in edges if importer in reached} - reached:
        reached |= more
    assert "pxd.scheduler.kv_cache" in reached
    assert sum(sources[module].count("\n") for module in reached) <= 12_000


def test_find_cycle_detects_module_and_package_import_cycles() -> None:
    sources = {
        "pxd.a.one": "from pxd.b.one import name",
        "pxd.a.two": "",
        "pxd.b.one": "def f():\n    from pxd.a import two",
    }
    assert set(find_cycle(import_graph(sources), "pxd", 2)) == {"pxd.a", "pxd.b"}
    assert find_cycle(import_graph(sources), "pxd", None) == []
    sources["pxd.a.two"] = "import pxd.a.one"
    assert set(find_cycle(import_graph(sources), "pxd", None)) == set(sources)


@pytest.mark.slow
def test_tests_and_scripts_do_not_import_test_modules() -> None:
    """What several tests or scripts share belongs in a helper module."""
    offenders = []
    for path in [*ROOT.glob("tests/**/*.py"), *ROOT.glob("scripts/**/*.py")]:
        module, source = module_name(path), path.read_text()
        # Parsing all tests would take seconds, and few name a test that they do not define.
        for name in imported(source, module) if re.search(r"(?<!def )\btest_", source) else ():
            if name.startswith("tests.") and ".test_" in name:
                offenders.append(f"{module} imports {name}")
    assert offenders == []


def test_scripts_import_no_tests() -> None:
    for path in ROOT.glob("scripts/**/*.py"):
        packages = {name.split(".")[0] for name in imported(path.read_text(), module_name(path))}
        assert "tests" not in packages, path


MEANT_TO_BE_SET = ("os.environ", "tempfile.tempdir", "sys.argv", "sys.orig_argv", "sys.std")
MEANS_OF_PATCHING = ("pxd.patches.Patch", "pxd.patches.defer_package_init", "unittest.mock")
MUTATORS = ("update", "setdefault", "pop", "append", "insert")


def patches_in(source: str) -> list[str]:
    """Where a module changes the modules or classes of a library. Changing an object that a library
    has made, such as a model, is no patch."""
    nodes = nodes_of(source)
    libraries = {
        (alias.asname or alias.name).split(".")[0]
        for node in nodes
        if isinstance(node, ast.Import | ast.ImportFrom)
        for alias in node.names
        if (getattr(node, "module", None) or alias.name).split(".")[0] != "pxd"
    }

    def is_library(node: ast.AST | None) -> bool:
        if isinstance(node, ast.Attribute | ast.Subscript):
            return is_library(node.value)
        if isinstance(node, ast.Call):
            called = ast.unparse(node.func)
            passes_on = called in ("vars", "getattr", "cast") and any(map(is_library, node.args))
            return passes_on or called == "type" or called.endswith(("_module", "import_vlm"))
        return isinstance(node, ast.Name) and node.id in libraries

    changed: list[ast.AST] = []
    for node in nodes:
        if isinstance(node, ast.Assign | ast.AnnAssign) and is_library(node.value):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            libraries |= {target.id for target in targets if isinstance(target, ast.Name)}
        elif isinstance(node, ast.Attribute | ast.Subscript) and not isinstance(node.ctx, ast.Load):
            changed.append(node)
        elif isinstance(node, ast.Call) and getattr(node.func, "id", "") in ("setattr", "delattr"):
            changed.append(node.args[0])
        elif isinstance(node, ast.Call) and getattr(node.func, "attr", "") in MUTATORS:
            owner = node.func.value
            changed += [] if isinstance(owner, ast.Name) else [owner]  # not `np.append`
    places = [ast.unparse(node) for node in changed if is_library(node)]
    means = (
        name
        for name in imported(source, "")
        for each in MEANS_OF_PATCHING
        if f"{name}.".startswith(f"{each}.")
    )
    return [*means, *(place for place in places if not place.startswith(MEANT_TO_BE_SET))]


@pytest.mark.slow
def test_no_library_is_patched_outside_a_patches_file() -> None:
    others = (path for path in MODULES if path.name != "patches.py")
    assert {module_name(p): places for p in others if (places := patches_in(p.read_text()))} == {}


@pytest.mark.parametrize(
    "source",
    [
        "import mlx.core as mx\nmx.distributed.all_sum = f",
        "from transformers import kernels\nalias: Any = kernels\nalias.is_on = f",
        "def f():\n    from sglang import Loader\n    setattr(Loader, 'read', f)",
        "code = import_module(name)\nvars(code).update(attend=f)",
        "import sys\nsys.modules.setdefault('torch', None)",
        "type(model).forward = f",
        "from unittest.mock import patch",
        "from pxd.patches import Patch",
    ],
)
def test_patches_in_detects_library_monkeypatching(source: str) -> None:
    assert len(patches_in(source)) == 1


@pytest.mark.parametrize("place", ["daemon", "serving", "admin", "control", "pipeline", "stages"])
def test_classes_have_at_most_28_attributes(place: str) -> None:
    paths = [path for path in MODULES if path.is_relative_to(ROOT / "pxd" / place)]
    for each in (
        n for path in paths for n in nodes_of(path.read_text()) if isinstance(n, ast.ClassDef)
    ):
        fields = {ast.unparse(line.target) for line in each.body if isinstance(line, ast.AnnAssign)}
        stored = (n for n in ast.walk(each) if isinstance(n, ast.Attribute))
        stored = (n for n in stored if isinstance(n.ctx, ast.Store))
        assert len(fields | {n.attr for n in stored if ast.unparse(n.value) == "self"}) <= 28, (
            each.name
        )


@pytest.mark.slow
def test_every_private_method_is_called() -> None:
    """One that is not has usually overridden a method that is gone, and now has no effect."""
    nodes = [node for path in MODULES for node in nodes_of(path.read_text())]
    classes = (node for node in nodes if isinstance(node, ast.ClassDef))
    methods = {getattr(line, "name", "") for each in classes for line in each.body}
    used = {getattr(node, "attr", None) or getattr(node, "id", None) for node in nodes}
    private = {name for name in methods if name.startswith("_") and not name.endswith("__")}
    # hypercorn and transformers call these.
    assert private - used == {"_check_protocol", "_convert_id_to_token", "_convert_token_to_id"}


def test_no_file_is_read_in_the_encoding_of_the_locale() -> None:
    assert not [path for path in MODULES if ".read_text()" in path.read_text(encoding="utf-8")]
