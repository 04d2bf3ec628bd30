"""Short names of models, and the configurations from which their sizes follow."""

import pytest

from pxd.models.catalogue import catalogue, repository_of
from pxd.planning.cost.config import cost_from_config

PUBLISHED = {
    "gpt-oss:120b": 116.8,
    "qwen3.6:27b": 27,
    "qwen3.6:35b": 35,
    "qwen3-coder:30b": 30.5,
    "gpt-oss:20b": 20.9,
    "qwen3.5:9b": 9,
    "qwen3:8b": 8.19,
    "qwen3:4b": 4.02,
    "qwen3:0.6b": 0.596,
    "smollm2:135m": 0.135,
}
"""Their published parameter counts, in billions."""


def test_the_configurations_are_those_of_the_published_models() -> None:
    plain = {"quantization": None, "quantization_config": None, "dtype": "bfloat16"}
    sizes = {
        known.name: cost_from_config({**known.config, **plain}).total_bytes / 2e9
        for known in catalogue()
    }
    assert sizes == pytest.approx(PUBLISHED, rel=0.015)


def test_a_short_name_means_a_repository_and_any_other_itself() -> None:
    assert repository_of("qwen3:8b") == "mlx-community/Qwen3-8B-4bit"
    assert repository_of("Qwen/Qwen3-8B") == "Qwen/Qwen3-8B"
