"""Plays the saved scenarios. `scripts/check scenarios` plays any seed."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

SCENARIOS = Path(__file__).parent / "scenarios"
OPTIONS = {"cwd": SCENARIOS.parents[2], "env": os.environ | {"PYTHONHASHSEED": "0"}, "text": True}


def play(*names: object, module: str = "tests.checks.scenarios") -> str:
    result = subprocess.run(
        [sys.executable, "-m", module, *map(str, names)], capture_output=True, **OPTIONS
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.fixture(scope="module")
def player() -> Iterator[subprocess.Popen]:
    """One process forks all saved scenarios, since its imports take as long as one of them."""
    code = "from tests.checks.scenarios import play_requested; play_requested()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", code], **pipes, **OPTIONS) as process:
        yield process


@pytest.mark.slow
@pytest.mark.parametrize("path", sorted(SCENARIOS.glob("*.json")), ids=lambda path: path.stem)
def test_saved_scenario_replays_without_faults(player: subprocess.Popen, path: Path) -> None:
    print(path, file=player.stdin, flush=True)
    assert json.loads(player.stdout.readline()) == {}


@pytest.mark.slow
def test_same_seed_gives_identical_trace() -> None:
    [first], [second] = (re.findall(r"trace \w+", play(26)) for _ in range(2))
    assert first == second


@pytest.mark.slow
def test_forecasts_agree_with_what_loads_beside_a_pinned_model() -> None:
    output = play(0, 1, 4, 5, module="tests.simulation.forecasts")
    for remedy in ("[]", "unpin acme/main", "set acme/main --context"):
        assert remedy in output


@pytest.mark.slow
def test_old_pin_answers_until_its_replacement_is_on_disk() -> None:
    play(0, 7, module="tests.simulation.switch")


@pytest.mark.slow
def test_machines_load_their_last_stages_before_there_is_a_plan() -> None:
    play(0, 1, 2, 3, module="tests.simulation.cold_start")


@pytest.mark.slow
def test_16_concurrent_users_on_four_stages_exceed_20_tokens_per_s() -> None:
    cluster = "--machines 4*m4-16 --model qwen3.6:27b --replicas 1 --parallel 16"
    users = "--users 16 --prompt 100 --output 40 --warm-s 20 --measured-s 40"
    output = play("qwen", *cluster.split(), *users.split(), module="tests.checks.crowd")
    assert "4 stages runs 16 requests" in output
    # In virtual time it gives 25 tokens/s, and 7 without `--parallel`.
    assert float(re.findall(r"([\d.]+) tokens/s", output)[0]) > 20


@pytest.mark.slow
def test_crowd_gets_a_replica_while_the_self_test_is_deferred() -> None:
    cluster = "--machines 2*m4-pro-48 --model qwen3.6:35b --replicas 0 --load on-demand"
    users = "--users 8 --warm-s 70 --measured-s 10"
    output = play("qwen", *cluster.split(), *users.split(), module="tests.checks.crowd")
    assert output.count("A pipeline of 1 stages") == 2


def test_every_saved_scenario_has_a_budget() -> None:
    for path in SCENARIOS.glob("*.json"):
        budget = json.loads(path.read_text())["budget"]
        assert budget.keys() == {"loads", "tokens read again", "errors"}, path.name
