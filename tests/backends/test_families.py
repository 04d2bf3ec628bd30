"""The table of families in the executors' README, and a sample of `scripts/check families`."""

import os
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

from pxd.backends.mlx.cache import sliding_windows
from pxd.backends.mlx.extra_models.vlm import has_vlm
from pxd.worker.backend import Backend
from tests.backends.families import FAMILIES, Family, Reference
from tests.backends.family_matrix import KINDS, TOLERANCE, cases, load
from tests.support import vision_models
from tests.support.torch_models import MLX_VLM_ONLY

pytestmark = pytest.mark.slow

README = Path(__file__).parents[2] / "pxd" / "executors" / "README.md"
COLUMNS = (
    "runs",
    "splits",
    "batches",
    "prefix cache",
    "offloading",
    "speculation",
    "images",
)
CELLS = {(True, True): "both", (True, False): "MLX", (False, True): "PyTorch", (False, False): "-"}


def features(family: Family, path: Path, kind: str) -> list[bool]:
    """What an executor offers for a model, in the order of `COLUMNS`."""
    if kind == "torch" and family.architecture in MLX_VLM_ONLY:
        return [False] * len(COLUMNS)
    Reference(family, path, kind)  # saves the model
    description = Backend(kind).describe(path)
    pipeline = load(path, kind, 1)
    (info,) = pipeline.infos
    runner: Any = pipeline.engines[0].runner
    return [
        True,
        bool(description.splits),
        kind == "torch" or runner.batch_decodes,  # PyTorch has no other way to run a step
        info.capabilities.prefix_cache,
        info.capabilities.offload_slots > 0,
        info.capabilities.can_rollback,
        family.architecture in vision_models.FAMILIES,  # which `image_matrix` tries on both
    ]


@pytest.mark.skipif(not has_vlm(), reason="needs mlx-vlm")
@pytest.mark.extended
def test_readme_family_table_matches_executor_capabilities(tmp_path: Path) -> None:
    rows = [("family", *COLUMNS), ("---",) * (1 + len(COLUMNS))]
    for number, (name, family) in enumerate(FAMILIES.items()):
        mlx, torch = (features(family, tmp_path / f"{number}-{kind}", kind) for kind in KINDS)
        rows.append((name, *(CELLS[pair] for pair in zip(mlx, torch, strict=True))))
    table = "\n".join(f"| {' | '.join(row)} |" for row in rows)
    paragraphs = README.read_text().split("\n\n")
    (index,) = (i for i, text in enumerate(paragraphs) if text.startswith("| family | runs |"))
    if os.environ.get("PXD_REWRITE"):
        paragraphs[index] = table
        README.write_text("\n\n".join(paragraphs))
    assert paragraphs[index] == table, "to rewrite the table, run this test with PXD_REWRITE=1"


def test_window_above_max_state_window_uses_full_kv_and_matches_reference(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sliding_windows, "MAX_STATE_WINDOW", 4)
    reference = Reference(Family("olmo3", {"sliding_window": 8}), tmp_path / "model")
    pipeline = load(reference.path, "mlx", 3)
    assert not pipeline.state_blocks
    for case, error in cases(reference, pipeline, length=126):
        assert error < TOLERANCE, case
