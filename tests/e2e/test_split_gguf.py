"""Real daemons split the GGUF models that have cuts, and refuse the others."""

import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest

from tests.backends.llama_cpp.tiny import tiny_gguf

from .daemons import DEADLINE_S, Daemon, pipelines, serving_on

pytest.importorskip("llama_cpp")
pytestmark = [pytest.mark.slow, pytest.mark.extended]

PROMPT = "A dragon lives in a cave by the sea. " * 16 + "Tell a long story about it."
ANSWER_TOKENS = 80


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Daemon]]:
    """Starts daemons with llama.cpp, which end with the test."""
    monkeypatch.setattr(Daemon, "_hardware", b"")
    with ExitStack() as stack:

        def start_daemon(name: str, *options: str, join: str | None = None) -> Daemon:
            daemon = Daemon(
                tmp_path, name, "--executor", "llama.cpp", *options, join=join, pins_demo=False
            )
            stack.callback(daemon.end)
            return daemon

        yield start_daemon


def answer_while_killing(daemon: Daemon, victim: Daemon) -> str:
    """Stream the answer to `PROMPT`, and kill the `victim` after its first text."""
    messages = [{"role": "user", "content": PROMPT}]
    body = {"messages": messages, "temperature": 0, "max_tokens": ANSWER_TOKENS, "stream": True}
    text = ""
    with httpx.stream(
        "POST", f"{daemon.url}/v1/chat/completions", json=body, timeout=DEADLINE_S
    ) as response:
        for line in response.iter_lines():
            if line.startswith("data: {"):
                chunk = json.loads(line.removeprefix("data: "))
                text += chunk["choices"][0]["delta"].get("content") or ""
            if text:
                victim.end()
    return text


def test_deepseek_v4_on_three_nodes_caches_prompts_and_outlives_a_kill(
    tmp_path: Path, start: Callable[..., Daemon]
) -> None:
    file = str(tiny_gguf("deepseek4", 11, tmp_path / "files"))
    alone = start("alone", "--model", file)
    alone.wait_status(serving_on(1), "served by one node")
    expected = alone.answer(PROMPT, max_tokens=ANSWER_TOKENS)
    alone.end()

    limit = ("--max-layers", "4")
    anna = start("anna", *limit, "--model", file)
    others = [start(name, *limit, join=anna.ticket()) for name in ("ben", "carl")]
    anna.wait_status(serving_on(3), "served by three nodes")
    assert anna.answer(PROMPT, max_tokens=ANSWER_TOKENS) == expected
    usage = anna.chat(PROMPT, max_tokens=1).json()["usage"]
    assert usage["prompt_tokens_details"]["cached_tokens"] >= usage["prompt_tokens"] - 128

    others.append(start("dora", *limit, join=anna.ticket()))
    status = others[-1].wait_status(pipelines, "the spare node has joined")
    serving = {stage["node"] for stage in pipelines(status)[0]}
    victim = next(daemon for daemon in others if daemon.id in serving)
    assert answer_while_killing(anna, victim) == expected
    anna.wait_status(
        lambda status: any(node["resumed_answers"] for node in status["nodes"]),
        "the answer counts as resumed",
    )


def test_a_model_that_cannot_be_split_says_so_and_is_not_pinned(
    tmp_path: Path, start: Callable[..., Daemon]
) -> None:
    file = str(tiny_gguf("qwen35", 4, tmp_path / "hybrid"))  # It has one attention layer.
    anna = start("anna", "--max-layers", "2")
    ben = start("ben", "--max-layers", "2", join=anna.ticket())
    ben.wait_status(lambda status: len(status["nodes"]) == 2, "both have met")
    pinned = anna.pxd("pin", file)
    assert pinned.returncode == 1
    assert "qwen35 cannot be split" in " ".join(pinned.stderr.split())
    assert anna.status()["models"] == []

    name = json.loads(anna.pxd("pull", file, "--json").stdout)["name"]
    shown = " ".join(anna.pxd("show", name).stdout.split())
    print(pinned.stderr, shown)
    assert shown.startswith(f"{name} qwen35 cannot be split")
    assert "GiB of memory on one machine" in shown
