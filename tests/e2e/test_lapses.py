"""Tiny hybrid models on three daemons keep their tokens and their cache through lapses."""

import json
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import httpx
import psutil
import pytest

from pxd.scheduler.blocks import BLOCK_TOKENS
from tests.executors.llama_cpp.tiny import tiny_gguf
from tests.support.netns import lan, needs_netns
from tests.support.tiny_models import make_tiny_model

from .daemons import DEADLINE_S, Daemon, pipelines, serving_on

pytestmark = [pytest.mark.slow, pytest.mark.alone, needs_netns]

NAMES = ("anna", "ben", "carl")
PROMPT = "A dragon lives in a cave by the sea. " * 8
IDLE_PROMPT = "A knight rides through the forest. " * 8
ANSWER_TOKENS = 120
DISTURBED_AT = 10


def write_gguf(directory: Path) -> tuple[Path, int]:
    pytest.importorskip("llama_cpp")
    return tiny_gguf("qwen35", 12, directory), 12


def write_safetensors(directory: Path) -> tuple[Path, int]:
    model = make_tiny_model("qwen3_next", directory)
    return model, json.loads((model / "config.json").read_text())["num_hidden_layers"]


def stream_answer(ingress: Daemon, disturb: Callable[[], None] = lambda: None) -> list[str]:
    """Return the answer's tokens. `disturb` runs beside it."""
    body = {"messages": [{"role": "user", "content": PROMPT}], "max_tokens": ANSWER_TOKENS}
    body |= {"temperature": 1, "seed": 1, "ignore_eos": True, "logprobs": True, "stream": True}
    tokens = []
    url = f"{ingress.url}/v1/chat/completions"
    with ExitStack() as stack:
        pool = stack.enter_context(ThreadPoolExecutor(1))
        with ingress.machine.entered():
            response = stack.enter_context(httpx.stream("POST", url, json=body, timeout=DEADLINE_S))
        disturbance = None
        for line in response.iter_lines():
            if line.startswith("data: {"):
                [choice] = json.loads(line.removeprefix("data: "))["choices"]
                tokens += [one["bytes"] for one in (choice["logprobs"] or {}).get("content", ())]
            if len(tokens) >= DISTURBED_AT and disturbance is None:
                disturbance = pool.submit(disturb)
        disturbance.result()
    return tokens


def count_uncached(ingress: Daemon, prompt: str) -> int:
    usage = ingress.chat(prompt, max_tokens=1).json()["usage"]
    return usage["prompt_tokens"] - usage["prompt_tokens_details"]["cached_tokens"]


def list_addresses(daemons: list[Daemon]) -> list[str]:
    return [address for daemon in daemons for address in daemon.machine.addresses]


@contextmanager
def cut_off(daemon: Daemon, others: list[Daemon]) -> Iterator[None]:
    """Drop its packets until another node has declared it dead, and has planned without it."""
    daemon.machine.block(*list_addresses(others))
    yield
    others[0].wait_status(
        lambda status: not any(model["pipelines"] for model in status["models"]), "it is missed"
    )
    daemon.machine.heal()


def nap(daemon: Daemon, others: list[Daemon]) -> None:
    with cut_off(daemon, others):
        processes = [psutil.Process(daemon.process.pid), *daemon.children()]
        send_signal(processes, signal.SIGSTOP)
    send_signal(processes, signal.SIGCONT)


def send_signal(processes: list[psutil.Process], number: int) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)


def reset(daemon: Daemon, others: list[Daemon]) -> None:
    daemon.machine.reset_connections(*list_addresses(others))


def lose_kv_unseen(daemon: Daemon, others: list[Daemon]) -> None:
    with cut_off(daemon, others):
        send_signal(daemon.executors(), signal.SIGKILL)


@pytest.mark.parametrize(
    ("executor", "write_model"), [("llama.cpp", write_gguf), ("mlx", write_safetensors)]
)
def test_disturbed_answers_have_the_tokens_of_undisturbed_ones(
    executor: str, write_model: Callable, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Daemon, "_hardware", b"")
    model, num_layers = write_model(tmp_path / "model")
    # Without a disk, only the session can keep a conversation.
    options = ("--executor", executor, "--max-layers", str(num_layers // 3), "--kv-offload", "0")
    with lan(NAMES) as machines, ExitStack() as stack:
        daemons: list[Daemon] = []
        for name, machine in zip(NAMES, machines, strict=True):
            ticket = daemons[0].ticket() if daemons else None
            pinned = () if daemons else ("--model", str(model))
            daemons.append(Daemon(tmp_path, name, *options, *pinned, join=ticket, machine=machine))
            stack.callback(lambda daemon=daemons[-1]: print(daemon.log[-5000:]))
            stack.callback(daemons[-1].end)
        [stages] = pipelines(daemons[0].wait_status(serving_on(3), "served by three nodes"))
        by_id = {daemon.id: daemon for daemon in daemons}
        head, middle, tail = (by_id[stage["node"]] for stage in stages)
        expected = stream_answer(middle)
        assert len(expected) == ANSWER_TOKENS
        assert count_uncached(middle, IDLE_PROMPT) > 2 * BLOCK_TOKENS

        def check(lapse: Callable[[Daemon, list[Daemon]], None], victim: Daemon) -> int:
            """Return how many tokens of the idle conversation the lapse has cost."""
            others = [daemon for daemon in daemons if daemon is not victim]
            assert stream_answer(middle, lambda: lapse(victim, others)) == expected
            return count_uncached(middle, IDLE_PROMPT)

        for lapse, victim in ((reset, tail), (reset, middle), (nap, head), (nap, tail)):
            assert check(lapse, victim) < 2 * BLOCK_TOKENS, f"{lapse.__name__} of {victim.name}"
        assert check(lose_kv_unseen, tail) > 2 * BLOCK_TOKENS
