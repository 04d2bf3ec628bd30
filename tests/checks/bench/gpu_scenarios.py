"""The rows of `scripts/bench gpu`. They need nothing of a server but OpenAI's chat API."""

import json
import random
from collections.abc import Mapping
from statistics import median
from typing import Any

from pxd.bench.load import LoadPattern, run_load
from pxd.bench.metrics import summarize
from pxd.bench.prompts import prompt_text, random_words
from pxd.bench.timed_request import BenchRequest, RequestTiming, user_message
from tests.checks.bench.gpu_servers import Server
from tests.checks.bench.race import RATE, Rows
from tests.support.errors import BenchError

_QWEN = {"temperature": 0.7, "top_k": 20, "top_p": 0.8, "min_p": 0}
SAMPLING: dict[str, Mapping[str, Any]] = {
    "top-k": _QWEN,
    "greedy": {"temperature": 0},
    "penalty": _QWEN | {"presence_penalty": 1.5},
    "top-p": {"temperature": 1, "top_k": -1, "top_p": 0.95, "min_p": 0},
    "min-p": {"temperature": 1, "top_k": -1, "top_p": 1, "min_p": 0.05},
}
"""Each names all filters, since the servers' defaults differ."""
DEFAULT_SAMPLING = "top-k"
NUM_REPEATS = 3
LONE_OUTPUT_TOKENS = 200
TURN_TOKENS = 200
REQUESTS_PER_USER = 2


def _chat(server: Server, num_tokens: int) -> list[dict[str, str]]:
    """Return a message that no server has seen."""
    num_words = server.sizer.count_words_for(num_tokens)
    return user_message(prompt_text(random_words(num_words, random.Random())))


def _request(
    messages: list[dict[str, str]], num_tokens: int, sampling: str = DEFAULT_SAMPLING
) -> BenchRequest:
    fields = SAMPLING[sampling]
    return BenchRequest(messages=messages, max_tokens=num_tokens, cache_salt="bench", fields=fields)


def _send(
    server: Server, requests: list[BenchRequest], num_streams: int = 1
) -> list[RequestTiming]:
    """Raises `BenchError` unless each request gets all its tokens."""
    run = run_load(server.api, requests, LoadPattern(streams=num_streams))
    if run.interrupted:
        raise KeyboardInterrupt
    if any(one.state != "completed" or one.output_tokens != one.max_tokens for one in run.timings):
        raise BenchError(" ".join(summarize(run).errors) or "an answer has ended early")
    return run.timings


def _first_token_ms(timings: list[RequestTiming]) -> float:
    return 1000 * median(one.ttft_s or one.ended_at - one.sent_at for one in timings)


def _token_ms(timings: list[RequestTiming]) -> float:
    if not (seconds := [one.tpot_s for one in timings if one.tpot_s]):
        raise BenchError("the answers were not streamed")
    return 1000 * median(seconds)


def _name_sampling(sampling: str) -> str:
    return "" if sampling == DEFAULT_SAMPLING else f", {sampling}"


def load(server: Server) -> Rows:
    """From the start of the first program until a request has been answered."""
    yield "the load, s", server.load_s
    # In a container, the driver may not list the processes.
    used = server.gpu.used_bytes(server.processes())
    yield "  the GPU's memory in use, GB", f"{used / 2**30:.1f}" if used else "unknown"


def plan(server: Server) -> Rows:
    """What `pxd plan` expects, to be compared with the other rows."""
    if server.daemon is None:
        return
    planned = json.loads(server.daemon.run("plan", "--json"))
    [pipeline] = planned["predicted"]["pipelines"]
    yield "planned: the context", f"{planned['context']:,}"
    yield "  the memory in use, GB", f"{sum(node['used_gib'] for node in planned['nodes']):.1f}"
    num_tokens = pipeline["prompt_tokens"]
    yield f"  the first token after {num_tokens:,}, ms", f"{pipeline['ttft_ms']:,.0f}"
    yield "  each token of the turns after it, ms", f"{pipeline['token_ms']:.2f}"


def lone(server: Server, sampling: str = DEFAULT_SAMPLING) -> Rows:
    requests = [
        _request(_chat(server, 30), LONE_OUTPUT_TOKENS, sampling) for _ in range(NUM_REPEATS)
    ]
    with server.gpu.watch_busy_share() as busy_share:
        timings = _send(server, requests)
    yield f"a lone token{_name_sampling(sampling)}, ms", _token_ms(timings)
    yield "  the GPU is busy", f"{busy_share():.0%}"


def prompt(server: Server, num_tokens: int = 4000) -> Rows:
    """A new prompt, and after a long one also the answer and the next turn."""
    title = f"the first token after {num_tokens:,}, ms"
    if num_tokens < 1000:
        requests = [_request(_chat(server, num_tokens), 2) for _ in range(3 * NUM_REPEATS)]
        yield title, _first_token_ms(_send(server, requests))
        return
    chats = [_chat(server, num_tokens) for _ in range(1 if num_tokens > 10_000 else NUM_REPEATS)]
    answers = []
    turns = []
    for messages in chats:
        answers += _send(server, [_request(messages, 100)])
        # Random output would not be tokenized as it was generated.
        messages += [{"role": "assistant", "content": "I see"}, *_chat(server, TURN_TOKENS)]
        turns += _send(server, [_request(messages, 2)])
    yield title, _first_token_ms(answers)
    yield "  each further token, ms", _token_ms(answers)
    yield "  the next turn's first token, ms", _first_token_ms(turns)


def users(server: Server, num_users: int = 16, sampling: str = DEFAULT_SAMPLING) -> Rows:
    """Each user asks again at once. Prompts have about 200 tokens, and answers 128."""
    lengths = random.Random(1)
    requests = [
        _request(_chat(server, lengths.randint(120, 280)), lengths.randint(80, 176), sampling)
        for _ in range(REQUESTS_PER_USER * num_users)
    ]
    # Kernels are compiled, and graphs captured, when a batch first has their size.
    _send(server, [_request(_chat(server, 30), 4, sampling) for _ in range(num_users)], num_users)
    with server.gpu.watch_busy_share() as busy_share:
        timings = _send(server, requests, num_users)
    seconds = max(one.ended_at for one in timings) - timings[0].sent_at
    num_tokens = sum(one.output_tokens for one in timings)
    yield f"{num_users} users{_name_sampling(sampling)}, {RATE}", num_tokens / seconds
    yield "  the first token, ms", _first_token_ms(timings)
    yield "  the GPU is busy", f"{busy_share():.0%}"
