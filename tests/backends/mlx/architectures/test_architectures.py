"""Every kind of attention and state that mlx-lm has, in 1, 2 and 3 stages and in batches.

One architecture of each kind; `scripts/check architectures` goes through all of them.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.markers import extended_except

ROOT = Path(__file__).resolve().parents[4]
SHARDED = "qwen3 --quantize 4 --dtype bfloat16 --shards 2"
CHECKS = [
    "gpt_oss",
    "qwen3_next",
    # More than the hidden state crosses cuts, here in other types of numbers.
    "kimi_k3 --quantize 4 --dtype bfloat16",
    "gemma4_text --splits=1,2",
    SHARDED,
    "qwen3_moe --quantize mxfp4",
]
COMPILED = {"gpt_oss", "qwen3"}
"""The others run as on a machine without g++: MLX takes seconds for each kernel that it builds."""


def run(check: str, directory: Path) -> "subprocess.CompletedProcess[str]":
    architecture, *options = check.split()
    command = [
        sys.executable,
        "-m",
        "tests.support.without_torch",
        "tests.backends.mlx.architectures.architecture_check",
    ]
    return subprocess.run(
        [*command, architecture, str(directory), *options],
        cwd=ROOT,
        env=None if architecture in COMPILED else os.environ | {"PATH": os.devnull},
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )


@pytest.mark.slow
@pytest.mark.parametrize("check", extended_except(CHECKS, SHARDED))
def test_tokens_equal_those_of_mlx_lm(check: str, tmp_path: Path) -> None:
    result = run(check, tmp_path)
    assert result.returncode == 0, result.stderr[-4000:]
