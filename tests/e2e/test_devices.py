"""One daemon with two devices answers as mlx-lm does, also if one of its executors is killed."""

import json
import sys
from pathlib import Path

import httpx
import pytest

from pxd.models import DEMO_DIRECTORY
from tests.e2e.reference_answers import MAX_TOKENS, QUESTIONS, reference

from .daemons import DEADLINE_S, cluster, pipelines, serving_on

pytestmark = pytest.mark.slow


@pytest.mark.skipif(sys.platform == "darwin", reason="MLX computes on the one GPU there")
def test_two_device_split_matches_mlx_lm_and_survives_an_executor_kill(tmp_path: Path) -> None:
    options = ("--model", "demo", "--devices", "cpu,cpu", "--max-layers", "4")
    with cluster(tmp_path, ["box"], *options, ready=serving_on(2)) as [box]:
        status = box.status()
        assert [each["label"] for each in status["nodes"][0]["devices"]] == ["cpu:0", "cpu:1"]
        assert {stage["device"] for stage in pipelines(status)[0]} == {0, 1}
        [answers] = reference([DEMO_DIRECTORY])
        for question, answer in zip(QUESTIONS, answers, strict=True):
            assert box.answer(question, max_tokens=MAX_TOKENS) == answer["text"]

        _, victim = box.executors()
        messages, pieces = [{"role": "user", "content": QUESTIONS[0]}], []
        body = {"messages": messages, "temperature": 0, "max_tokens": MAX_TOKENS, "stream": True}
        url = f"{box.url}/v1/chat/completions"
        with httpx.stream("POST", url, json=body, timeout=DEADLINE_S, verify=False) as response:
            for line in response.iter_lines():
                chunk = json.loads(line[5:]) if line.startswith("data: {") else None
                if chunk and (text := chunk["choices"][0]["delta"].get("content")):
                    if not pieces:
                        victim.kill()
                    pieces.append(text)
        assert "".join(pieces) == answers[0]["text"]
        box.wait_status(
            lambda now: (
                sorted(each["num_restarts"] for each in now["nodes"][0]["stages"]) == [0, 1]
            ),
            "only the killed executor has restarted",
        )
