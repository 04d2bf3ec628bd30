"""What a step costs on the stand-in for CUDA: the limits of the table in the executors' README."""

from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

pytest.importorskip("torch")

from tests.executors.cuda_counts import copied_context, count_steps, load, memory_share
from tests.executors.cuda_double import pretend_cuda
from tests.executors.narrow_models import MODELS, make_narrow_models

pytestmark = [pytest.mark.slow, pytest.mark.extended]

DENSE, EXPERTS = "qwen3-8b-4bit", "qwen3-30b-a3b-4bit"
SHALLOW = [f"{name}:{layers}" for name in (DENSE, EXPERTS) for layers in (1, 2)]
OTHERS = ["qwen3.6-27b-4bit:4", "gpt-oss-20b:2", "qwen3-30b-a3b:1"]
Steps = dict[str, Counter[str]]


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    make_narrow_models(directory := tmp_path_factory.mktemp("narrow"), *SHALLOW, *OTHERS)
    with pretend_cuda():
        yield directory


@pytest.fixture(scope="module")
def steps(models: Path) -> dict[str, Steps]:
    return {name: dict(count_steps(load(models / name))) for name in (*SHALLOW, *OTHERS)}


@pytest.mark.parametrize(("name", "limit"), [(DENSE, 800), (EXPERTS, 2000)])
def test_a_token_takes_few_kernels(steps: dict[str, Steps], name: str, limit: int) -> None:
    """All layers are alike, so two depths give the count for the real one."""
    for step in ("a token", "a token, top-k and top-p", "a token, scattered blocks"):
        one, two = (steps[f"{name}:{layers}"][step]["kernels"] for layers in (1, 2))
        assert one < two < one + (MODELS[name][2] - 1) * (two - one) <= limit, step


@pytest.mark.parametrize("name", [*SHALLOW, *OTHERS])
def test_a_token_takes_one_copy_to_the_gpu_and_one_back(steps: dict[str, Steps], name: str) -> None:
    waits = [found["waits"] for step, found in steps[name].items() if "chunk" not in step]
    assert waits == [2, 2, 2, 3]  # Several sampled requests also send the keys of their noise.


@pytest.mark.parametrize("name", [*SHALLOW, *OTHERS])
def test_later_chunks_take_kernels_made_for_many_rows(steps: dict[str, Steps], name: str) -> None:
    found = steps[name]["later chunk, 63 tokens"]
    assert [each for each in found if each.startswith("attention:")] == ["attention: flash"]
    # An expert gets only some of the rows.
    assert found["max rows of the 4-bit kernel"] <= (48 if "a3b" in name else 0)
    assert found["waits"] <= 1 + 2 * int(name.partition(":")[2])


def test_decodes_do_not_copy_their_context(models: Path) -> None:
    """Each block has queries and outputs of its own here, which is the worst case."""
    assert copied_context(load(models / f"{DENSE}:1")) < 0.1


def test_mxfp4_stays_small(models: Path) -> None:
    path = models / "gpt-oss-20b:2"
    assert 1 < memory_share(load(path), path) <= 1.3
