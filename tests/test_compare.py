"""Checks scripts/compare without daemons and without PyTorch."""

import json
from contextlib import nullcontext
from pathlib import Path

import mlx.core as mx
import pytest
from typer.testing import CliRunner

from pxd.models.hugging_face import DEMO_DIRECTORY
from scripts import compare
from scripts.benchmarks.float32 import copy_in_float32
from scripts.benchmarks.transformers_reference import Completion


def test_a_copy_in_float32_is_the_same_model(tmp_path: Path) -> None:
    copy = copy_in_float32(DEMO_DIRECTORY, tmp_path / "copy")
    settings, before = (
        json.loads((path / "config.json").read_text()) for path in (copy, DEMO_DIRECTORY)
    )
    assert before["torch_dtype"] == "bfloat16"
    assert settings == before | {"torch_dtype": "float32", "dtype": "float32"}
    weights, stored = (
        dict(mx.load(str(path / "model.safetensors"))) for path in (copy, DEMO_DIRECTORY)
    )
    assert weights.keys() == stored.keys()
    assert {value.dtype for value in weights.values()} == {mx.float32}
    assert all(mx.array_equal(weights[name], value) for name, value in stored.items())
    assert (copy / "tokenizer.json").exists()


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("It was é no.", "after 4 tokens comes ' no.' instead of ' so.', which led by 0.5 nats"),
        ("It", "after 1 tokens comes '' instead of ' was é so.'"),
        ("It was é so. And", "after 5 tokens comes ' And' instead of the end"),
    ],
)
def test_a_difference_is_reported_by_token(text: str, words: str) -> None:
    completion = Completion(
        prompt_tokens=9,
        texts=["It", "It was ", "It was \N{REPLACEMENT CHARACTER}", "It was é", "It was é so."],
        leads=[1, 1, 1, 1, 0.5],
    )
    assert completion.difference(text).startswith(words)


@pytest.mark.parametrize(
    ("completion", "code", "word"), [("yes", 0, "equal"), ("yet", 1, "DIFFERENT")]
)
def test_one_different_completion_is_in_the_table_and_the_exit_code(
    completion: str, code: int, word: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    right = Completion(prompt_tokens=9, texts=["y", "yes"], leads=[1, 1])
    last = compare.questions()[-1]
    monkeypatch.setattr(
        compare, "transformers_completions", lambda _, asked, __: [right for _ in asked]
    )
    monkeypatch.setattr(compare, "cluster", lambda *_, **__: nullcontext())
    monkeypatch.setattr(
        compare, "_ask", lambda _, asked, __: completion if asked == last else "yes"
    )
    done = CliRunner().invoke(compare.app, [str(DEMO_DIRECTORY), "--executor", "mlx"])
    assert done.exit_code == code, done.output
    head, *rows = done.stdout.splitlines()[-11:]
    assert head.split()[-6:] == ["mlx", "on", "1", "mlx", "on", "3"]
    assert [row.split()[-2:] for row in rows] == [["equal"] * 2] * 9 + [[word] * 2]
