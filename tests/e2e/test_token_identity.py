"""A cluster answers greedily exactly as `mlx_lm.generate` on the same directory."""

from pathlib import Path

import pytest

from pxd.models import DEMO_DIRECTORY
from tests.e2e.reference_answers import MAX_TOKENS, QUESTIONS, reference
from tests.support.tiny_models import make_tiny_model

from .daemons import Status, cluster

pytestmark = pytest.mark.slow
NAMES = ("anna", "ben", "carl")
# MLX multiplies experts in float32 alone on a CPU.
DTYPES = {"gpt_oss": "float32"}


def test_greedy_answers_are_those_of_mlx_lm(tmp_path: Path) -> None:
    """More architectures, in one piece and cut at each layer, are tested without daemons."""
    made = [make_tiny_model(name, tmp_path / name, dtype=dtype) for name, dtype in DTYPES.items()]
    models = {"demo": DEMO_DIRECTORY} | {str(path): path for path in made}

    def served(status: Status) -> bool:
        serving = [m["name"] for m in status["models"] if m["state"] == "serving"]
        return serving == [Path(name).name for name in models]

    options = ("--model", "demo", "--max-layers", "3", "--speculate", "on")
    with cluster(tmp_path, NAMES, *options) as daemons:
        for path in made:
            used = daemons[0].pxd("pin", "--no-wait", str(path))
            assert used.returncode == 0, used.stderr
        status = daemons[-1].wait_status(served, "all models are served")
        lines = [line for model in status["models"] for line in model["pipelines"]]
        assert all(len(line) > 1 for line in lines)
        for name, answers in zip(models, reference(models.values()), strict=True):
            for question, answer in zip(QUESTIONS, answers, strict=True):
                response = daemons[-1].chat(question, max_tokens=MAX_TOKENS, model=name).json()
                assert response["usage"]["completion_tokens"] == len(answer["tokens"])
                assert response["choices"][0]["message"]["content"] == answer["text"]
