"""Hundreds of tests load the same few models, and half of a load is validation and the dry run."""

import hashlib
import sys
import threading
from collections.abc import Callable, Hashable, Iterator
from pathlib import Path
from typing import Any

import pytest

from pxd.executors.protocol import LoadSpec

_results: dict[Hashable, Any] = {}
_loading = threading.local()


def _once(function: Callable[..., Any], key: Callable[..., Hashable]) -> Callable[..., Any]:
    def remembered(*arguments: Any) -> Any:
        if (name := (function, key(*arguments))) not in _results:
            _results[name] = function(*arguments)
        return _results[name]

    return remembered


def _mlx_stage(*_: Any) -> Hashable:
    spec: LoadSpec = _loading.spec
    digest = hashlib.sha256()
    for file in sorted(filter(Path.is_file, Path(spec.path).iterdir())):
        digest.update(file.read_bytes())
    return digest.digest(), spec.start, spec.end, spec.variant


def _skeleton(model: Any, _files: Any) -> Hashable:
    settings = model.config.to_dict() | {"_name_or_path": ""}
    return repr(settings), *(weight.shape for weight in model.parameters())


@pytest.fixture(autouse=True)
def same_stage_is_checked_once(request: pytest.FixtureRequest) -> Iterator[None]:
    """Except in tests that patch something, which may change the result."""
    with pytest.MonkeyPatch.context() as patch:
        is_plain = "monkeypatch" not in request.fixturenames
        if is_plain and (split := sys.modules.get("pxd.backends.torch.split")):
            patch.setattr(split, "plan_stages", _once(split.plan_stages, _skeleton))
        if is_plain and (loader := sys.modules.get("pxd.backends.mlx.loader")):
            open_stage_files = loader.open_stage_files

            def note(spec: LoadSpec) -> Any:
                _loading.spec = spec
                return open_stage_files(spec)

            patch.setattr(loader, "open_stage_files", note)
            for name in ("supports_batches", "supports_speculation"):
                patch.setattr(loader, name, _once(getattr(loader, name), _mlx_stage))
        yield
