"""On three real daemons, a pinned model that needs two stays where it is."""

import shutil
from pathlib import Path

import httpx
import pytest

from pxd.doctor.full.models import DEMO_DIRECTORY

from .daemons import DEADLINE_S, Daemon, cluster, serving_on

pytestmark = [pytest.mark.slow, pytest.mark.alone]

PROMPT = [100 + position % 500 for position in range(2000)]


def count_cached_tokens(daemon: Daemon) -> int:
    body = {"prompt": PROMPT, "max_tokens": 1}
    response = httpx.post(f"{daemon.url}/v1/completions", json=body, timeout=DEADLINE_S)
    return response.raise_for_status().json()["usage"]["prompt_tokens_details"]["cached_tokens"]


@pytest.mark.parametrize("kind", ["gguf", pytest.param("safetensors", marks=pytest.mark.extended)])
def test_on_demand_load_and_restarts_keep_placement_and_prefix_cache(
    kind: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    if kind == "gguf":
        model = shutil.copy(request.getfixturevalue("demo_gguf"), tmp_path / "pinned.gguf")
    else:
        model = shutil.copytree(DEMO_DIRECTORY, tmp_path / "pinned")
    options = "--max-layers", "4", "--keep-alive", "2s"
    names = "anna", "ben", "carl"
    with cluster(tmp_path, names, *options, demo=str(model), ready=serving_on(2)) as daemons:
        anna = daemons[0]
        [before] = anna.status()["models"]
        count_cached_tokens(anna)
        anna.answer("What is 17 + 25?", model="demo")
        anna.wait_status(lambda status: len(status["models"]) == 1, "demo has timed out")
        for daemon in daemons:
            result = daemon.pxd("restart")
            assert result.returncode == 0, result.stderr
            daemon.wait_status(serving_on(2), "it serves again")
        [after] = anna.wait_status(serving_on(2), "it serves again")["models"]
        assert after["pipelines"] == before["pipelines"]
        assert count_cached_tokens(anna) > 0.95 * len(PROMPT)
        logs = [daemon.log.splitlines() for daemon in daemons]
        loads = [sum("stage pinned" in line and "is ready" in line for line in log) for log in logs]
        assert sorted(loads) == [0, 2, 2]
