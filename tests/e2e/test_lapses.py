"""Tiny hybrid models on three daemons keep their tokens and their cache through lapses."""

import json
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import httpx
import psutil
import pytest

from pxd.scheduler.blocks import BLOCK_TOKENS
from tests.backends.llama_cpp.tiny import tiny_gguf
from tests.backends.llama_cpp.tiny_drafters import LAYERS, write_with_drafter
from tests.support.markers import extended_except
from tests.support.netns import lan, needs_netns
from tests.support.tiny_models import make_tiny_model

from .daemons import DEADLINE_S, Daemon, pipelines, serving_on

pytestmark = [pytest.mark.slow, needs_netns]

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


def stream_answer(
    ingress: Daemon, disturb: Callable[[], None] = lambda: None, **options: int
) -> list[str]:
    """Return the answer's tokens. `disturb` runs beside it."""
    body = {"messages": [{"role": "user", "content": PROMPT}], "max_tokens": ANSWER_TOKENS}
    body |= {"temperature": 1, "seed": 1, "ignore_eos": True, "logprobs": True, "stream": True}
    tokens = []
    url = f"{ingress.url}/v1/chat/completions"
    with ExitStack() as stack:
        pool = stack.enter_context(ThreadPoolExecutor(1))
        with ingress.machine.entered():
            response = stack.enter_context(
                httpx.stream("POST", url, json=body | options, timeout=DEADLINE_S)
            )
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
def test_output_is_unchanged_by_connection_reset_suspend_or_kv_loss(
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


@pytest.mark.parametrize("kind", extended_except(["mtp", "dflash", "dspark"], "dspark"))
def test_draft_model_leaves_output_unchanged_whole_or_split(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("llama_cpp")
    monkeypatch.setattr(Daemon, "_hardware", b"")
    model = str(write_with_drafter(kind, tmp_path / "model"))
    names = (*NAMES, "dora")
    with lan(names) as machines, ExitStack() as stack:

        def start(index: int, *options: str, join: str | None = None) -> Daemon:
            options = ("--executor", "llama.cpp", *options)
            daemon = Daemon(tmp_path, names[index], *options, join=join, machine=machines[index])
            stack.callback(daemon.end)
            return daemon

        plain = start(2, "--model", model, "--speculate", "off")
        [served] = plain.wait_status(serving_on(1), "served whole")["models"]
        assert "--speculate is off" in plain.pxd("show", served["name"]).stdout
        expected = stream_answer(plain)
        whole = start(3, "--model", model)
        limit = ("--max-layers", str(LAYERS * 2 // 3))
        first = start(0, "--model", model, *limit)
        second = start(1, *limit, join=first.ticket())
        first.wait_status(serving_on(2), "served split")
        whole.wait_status(serving_on(1), "served whole")
        for daemon in (whole, first):
            assert "Speculative decoding: draft model" in daemon.pxd("show", served["name"]).stdout
            assert stream_answer(daemon) == expected
            assert count_uncached(daemon, PROMPT) < 2 * BLOCK_TOKENS
            assert stream_answer(daemon, partial(count_uncached, daemon, IDLE_PROMPT)) == expected
        assert stream_answer(first, lambda: reset(second, [first])) == expected


def test_concurrent_requests_on_four_stages_match_sequential_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Sixteen requests come in waves. Then six draft together, across a reset connection."""
    pytest.importorskip("llama_cpp")
    monkeypatch.setattr(Daemon, "_hardware", b"")
    model = str(tiny_gguf("qwen35", 16, tmp_path / "model"))
    names = (*NAMES, "dora")
    options = ("--executor", "llama.cpp", "--max-layers", "4")
    with lan(names) as machines, ExitStack() as stack:
        daemons: list[Daemon] = []
        for name, machine in zip(names, machines, strict=True):
            ticket = daemons[0].ticket() if daemons else None
            pinned = () if daemons else ("--model", model)
            daemons.append(Daemon(tmp_path, name, *options, *pinned, join=ticket, machine=machine))
            stack.callback(daemons[-1].end)
        ingress, *_, victim = daemons
        [served] = ingress.wait_status(serving_on(4), "served by four nodes")["models"]
        [layout] = json.loads(ingress.pxd("show", served["name"], "--json").stdout)["layouts"]
        assert layout["requests"] >= 16

        def ask(seed: int) -> list[str]:
            return stream_answer(ingress, seed=seed, max_tokens=40)

        expected = [ask(seed) for seed in range(16)]
        pool = stack.enter_context(ThreadPoolExecutor(16))
        assert list(pool.map(ask, range(16))) == expected
        others = pool.map(ask, range(1, 6))
        first = stream_answer(ingress, lambda: reset(victim, daemons[:-1]), seed=0, max_tokens=40)
        assert [first, *others] == expected[:6]
        [served] = ingress.status()["models"]
        assert served["speculation"]["mtp"]
