"""Patches find their names, and libraries offer the same however little of them is imported."""

import os
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

from pxd.executors.environments import is_in_this_environment
from pxd.patches import Patch, defer_package_init
from tests.support.patched_names import check

SHOW = """
import sys
from pxd import patches
patches.hide_torch()
if len(sys.argv) > 1:
    patches.cache_from_source = lambda _: sys.argv[1]
    patches.cache_transformers_index()
from transformers import AutoTokenizer, LlamaConfig, models
import transformers
for lazy in (transformers, models):
    print(sorted(lazy._class_to_module.items()))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("package", "needs"),
    [("pxd", "transformers"), ("pxd.backends.mlx", "mlx_vlm"), ("pxd.backends.torch", "torch")],
)
def test_every_patched_name_exists(package: str, needs: str) -> None:
    if not is_in_this_environment(needs):
        pytest.skip(f"needs {needs}")
    check(f"{package}.patches")


def test_patch_apply_raises_for_missing_attribute() -> None:
    with pytest.raises(AttributeError, match="no_such_method"):
        Patch("json:JSONDecoder.no_such_method").apply(print)


@pytest.mark.slow
def test_cache_transformers_index_leaves_exported_names_unchanged(tmp_path: Path) -> None:
    environment = {**os.environ, "PYTHONDONTWRITEBYTECODE": ""}
    place = str(tmp_path / "compiled")

    def show(*arguments: str) -> str:
        command = [sys.executable, "-c", SHOW, *arguments]
        return subprocess.run(
            command, env=environment, capture_output=True, text=True, check=True
        ).stdout

    plain = show()
    assert "modeling_llama" in plain
    assert show(place) == plain
    [index] = tmp_path.iterdir()
    written = index.read_bytes()
    assert show(place) == plain
    index.write_text("[[")
    assert show(place) == plain
    assert len(index.read_bytes()) == len(written)


def test_defer_package_init_runs_init_on_first_missing_attribute(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    package = tmp_path / "heavy_package"
    package.mkdir()
    (package / "__init__.py").write_text("from . import heavy_part\nsize = heavy_part.size\n")
    (package / "heavy_part.py").write_text("size = 7\n")
    (package / "light_part.py").write_text("size = 1\n")
    monkeypatch.syspath_prepend(tmp_path)
    defer_package_init("heavy_package", color="red")
    import_module("heavy_package.light_part")
    heavy = sys.modules["heavy_package"]
    assert (heavy.light_part.size, heavy.color) == (1, "red")
    assert "heavy_package.heavy_part" not in sys.modules
    assert heavy.size == 7
    for name in [name for name in sys.modules if name.startswith("heavy_package")]:
        monkeypatch.delitem(sys.modules, name)
