"""`scripts/example` on MLX and PyTorch. `tests/sglang/test_example.py` adds SGLang."""

from importlib.util import find_spec

import pytest

from tests.support.example import ANSWERS, check_answers, run_example
from tests.support.pages import ROOT

OVERVIEW = ROOT / "pxd/README.md"


@pytest.mark.slow
def test_default_run_gives_the_right_sums_and_the_output_that_the_overview_shows() -> None:
    result = run_example()
    assert result.returncode == 0, result.stderr
    assert result.stdout.splitlines()[-2:] == ANSWERS
    assert f"$ scripts/example\n{result.stdout}```" in OVERVIEW.read_text()


def test_overview_quotes_the_current_code() -> None:
    quoted = OVERVIEW.read_text().split("```python\n")[1].split("```")[0]
    assert quoted in (ROOT / "scripts/lib/example.py").read_text()


@pytest.mark.slow
def test_mlx_beside_pytorch_gives_the_right_sums() -> None:
    pytest.importorskip("torch")
    check_answers("mlx", "torch")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        pytest.param(["llama.cpp"], "invalid choice: 'llama.cpp'", id="unknown"),
        pytest.param(["sglang", "sglang"], "only one stage in a process", id="sglang-twice"),
        pytest.param(
            ["mlx", "sglang"],
            "run `scripts/setup sglang`",
            id="not-installed",
            marks=pytest.mark.skipif(bool(find_spec("sglang")), reason="SGLang is installed"),
        ),
    ],
)
def test_backends_that_cannot_run_are_refused(arguments: list[str], message: str) -> None:
    result = run_example(*arguments)
    assert (result.returncode, result.stdout) == (2, "")
    assert message in result.stderr
