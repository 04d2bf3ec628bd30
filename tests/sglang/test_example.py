"""`scripts/example` with a stage on SGLang and one on MLX, in one process."""

import pytest

from tests.support.example import check_answers


@pytest.mark.parametrize(("first", "last"), [("mlx", "sglang"), ("sglang", "mlx")])
def test_mlx_beside_sglang_gives_the_right_sums(first: str, last: str) -> None:
    check_answers(first, last)
