"""`scripts/steps` and the padded-batch policy: the step tables, and its rules on any scenario."""

import json
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scripts.lib.steps import PaddedBatch, Request, Scenario

ROOT = Path(__file__).parents[2]
TABLES = Path(__file__).parent / "data" / "scheduler_steps.json"
SCENARIOS = json.loads(TABLES.read_text())["scenarios"]
BLOCK = 64


def steps(file: Path) -> "subprocess.CompletedProcess[str]":
    command = [sys.executable, str(ROOT / "scripts/lib/steps.py"), str(file)]
    return subprocess.run(command, capture_output=True, text=True, timeout=300)


@pytest.fixture(scope="module")
def lines() -> dict[tuple[str, int], dict[str, Any]]:
    done = steps(TABLES)
    assert done.returncode == 0, done.stderr
    found = [json.loads(line) for line in done.stdout.splitlines()]
    assert len({(line["scenario"], line["step"]) for line in found}) == len(found)
    return {(line["scenario"], line["step"]): line for line in found}


@pytest.mark.slow
@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario["name"])
def test_steps_script_output_matches_reference_step_tables(
    lines: dict[Any, Any], scenario: dict[str, Any]
) -> None:
    for checked in scenario["checked_steps"]:
        line = lines[scenario["name"], checked["step"]]
        expected = {key: checked[key] for key in line if key != "scenario"}
        assert {key: line[key] for key in expected} == expected


@pytest.mark.slow
def test_a_request_that_never_fits_is_refused_and_the_others_go_on(tmp_path: Path) -> None:
    scenario = {
        "name": "s",
        "max_num_seqs": 2,
        "max_model_len": 128,
        "prompts_lengths": [200, 10, 70],
        "seqs_max_tokens": [5, 2, 20],
        "steps_add_reqs": [0, 0, 0],
    }
    file = tmp_path / "s.json"
    file.write_text(json.dumps({"scenarios": [scenario]}))
    done = steps(file)
    assert done.returncode == 0
    # The last one would fit only into a batch that is not yet beyond its prompt, and none is.
    assert "request 0 is refused" in done.stderr
    assert "request 2 is refused: it does not fit into an empty batch" in done.stderr
    last = json.loads(done.stdout.splitlines()[-1])
    assert (last["tkv"], last["waiting"], last["running"]) == (0, [], [])


@pytest.mark.parametrize(
    ("content", "words"),
    [
        ("[]", "Expected `object`"),
        ('{"scenarios": [{"name": "s"}]}', "missing required field"),
        (
            '{"scenarios": [{"name": "s", "max_num_seqs": 1, "max_model_len": 9, '
            '"prompts_lengths": [1], "seqs_max_tokens": [1], "steps_add_reqs": []}]}',
            "unlike length",
        ),
    ],
)
@pytest.mark.slow
def test_steps_script_exits_2_on_invalid_scenario_file(
    tmp_path: Path, content: str, words: str
) -> None:
    file = tmp_path / "bad.json"
    file.write_text(content)
    done = steps(file)
    assert done.returncode == 2
    assert words in " ".join(done.stderr.replace("│", " ").split())


@given(
    st.lists(
        st.tuples(st.integers(1, 150), st.integers(1, 80), st.integers(0, 40)),
        min_size=1,
        max_size=8,
    ),
    st.integers(1, 4),
    st.integers(2, 5),
    st.none() | st.integers(2, 14),
    st.none() | st.integers(128, 900),
)
def test_padded_batch_respects_limits_and_finishes_in_random_scenarios(
    requests: list[tuple[int, int, int]],
    most: int,
    length_blocks: int,
    blocks: int | None,
    volume: int | None,
) -> None:
    prompts, answers, arrivals = zip(*requests, strict=True)
    scenario = Scenario(
        name="s",
        max_num_seqs=most,
        max_model_len=length_blocks * BLOCK,
        prompts_lengths=list(prompts),
        seqs_max_tokens=list(answers),
        steps_add_reqs=list(arrivals),
        available_blocks=blocks,
        max_batch_tkv_limit=volume,
    )
    tokens = Counter()
    refused = 0
    batch = PaddedBatch(scenario)
    for time in range(4000):
        scheduled, late = batch.step()
        tokens.update(request.number for request in scheduled)
        refused += len(late)
        ended = sum(request.generated == request.tokens for request in scheduled)
        running = len(batch.running) + ended
        assert running <= most
        assert batch.used <= batch.reserved
        assert batch.tkv <= scenario.max_model_len
        assert blocks is None or batch.reserved <= blocks
        assert volume is None or running * batch.tkv <= volume
        for number, (prompt, new, arrival) in enumerate(requests):
            if arrival == time:
                refused += bool(batch.add(Request(number, prompt, new)))
        if time > 40 and not batch.waiting and not batch.running:
            break
    assert not batch.waiting, "somebody waits for ever"
    assert not batch.running, "somebody runs for ever"
    assert len(tokens) + refused == len(requests)
    assert all(count == answers[number] for number, count in tokens.items())
