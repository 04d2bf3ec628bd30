"""The rows of `scripts/bench gpu` for coding agents, their guests and their drafts."""

import itertools
import random
import time
from concurrent.futures import ThreadPoolExecutor
from statistics import mean, median

from pxd.planning.workload import PROMPT_TOKENS, TURN_INPUT_TOKENS, TURN_OUTPUT_TOKENS
from tests.checks.bench.gpu_servers import Server
from tests.checks.bench.played_agent import QUOTES, Agent
from tests.checks.bench.race import Rows
from tests.checks.households.computer import card_seconds
from tests.checks.households.people import LONG_ANSWER_TOKENS, Chat, Turn, read_beside_answer

KEYS = ("agent", "guest")
NUM_TURNS = 3
NUM_ANSWERS = 2
SHORT_ANSWER_TOKENS = 250
"""The usual length of an agent's answer."""


def _open_chat(server: Server, key: str = "agent", system_tokens: int = 20, seed: int = 0) -> Chat:
    chat = Chat(server, server.key(key), server.model, system_tokens, system_seed=seed)
    chat.options["ignore_eos"] = not server.gpu.is_simulated  # A simulated card samples none.
    return chat


def decode(server: Server, tokens: int = PROMPT_TOKENS, output_tokens: int = 1000) -> Rows:
    """An agent thinks and edits, and quotes its long context as real ones do."""
    agent = Agent(server, tokens)
    with server.gpu.hurried():
        agent.take_turn("thinking", 0)
    agent.take_turn("thinking", 200)  # The server's timings recover from the hurry.
    for kind in QUOTES:
        answers = [agent.take_turn(kind, output_tokens) for _ in range(NUM_ANSWERS)]
        yield f"a token of {kind}, ms", mean(_ms_per_token(*answer) for answer in answers)
        yield from _describe_passes(server, answers, f" in {kind}")


def cache(server: Server, num_chats: int = 3, tokens: int = PROMPT_TOKENS) -> Rows:
    """A new chat and a long one decode: at first, and after other chats have filled the KV pool."""

    def time_chats(state: str) -> Rows:
        for length in (100, tokens):
            turn = _open_chat(server).send(length, 24)
            # Passes without tokens are the drafter's.
            passes = [one for one in server.gpu.passes(turn.start, turn.end) if one.tokens]
            pass_ms = 1000 * median(one.seconds for one in passes[-5:])
            yield f"a pass at {length:,} tokens, {state} pool, the card's ms", f"{pass_ms:.1f}"

    with server.gpu.hurried():
        yield from time_chats("empty")
        for _ in range(num_chats):
            _open_chat(server).send(tokens, 2)
        yield from time_chats("full")


def _describe_passes(server: Server, answers: list[tuple[Turn, int]], where: str) -> Rows:
    """Count the card's passes for answers of these lengths, in the same way for all servers."""
    spans = [(turn.first_token_at, turn.token_times[-1]) for turn, _ in answers]
    passes = [one for span in spans for one in server.gpu.passes(*span)]
    sizes = [one.tokens for one in passes if one.tokens]
    if sizes:
        num_decoded = sum(num_tokens - 1 for _, num_tokens in answers)
        yield f"  tokens per pass{where}", f"{num_decoded / len(sizes):.2f}"
        yield f"  passes without drafts{where}", f"{sizes.count(1) / len(sizes):.0%}"
        seconds = sum(end - start for start, end in spans)
        yield f"  a pass{where}, ms", f"{1000 * seconds / len(sizes):.2f}"
        card_ms = 1000 * card_seconds(passes) / len(sizes)
        yield f"  the busiest card's part{where}", f"{card_ms:.2f}"


def _seconds_to_first_token(turn: Turn) -> float:
    return turn.first_token_at - turn.start


def _ms_per_token(turn: Turn, num_tokens: int) -> float:
    """Return the mean milliseconds for each token of an answer after its first."""
    return 1000 * (turn.token_times[-1] - turn.first_token_at) / (num_tokens - 1)


def guest(server: Server, tokens: int = 4000) -> Rows:
    """An agent reads a file: alone, beside an answer for its own key, and beside a guest's.
    Then it writes, alone and beside that guest."""
    _open_chat(server).send(tokens, 40)  # so that the server has timings
    yield f"{tokens:,} tokens alone, s", _seconds_to_first_token(_open_chat(server).send(tokens, 1))
    turn, _ = _read_beside_answer(server, tokens, "agent")
    yield "  beside an answer for the same key, s", _seconds_to_first_token(turn)
    turn, pause_s = _read_beside_answer(server, tokens, "guest")
    yield "  beside a guest's answer, s", _seconds_to_first_token(turn)
    yield "  that guest's longest pause, s", pause_s
    chat = _open_long_chat(server)
    yield from _take_short_turns(chat, "alone")
    visitor = _open_chat(server, "guest")
    answer = visitor.send_in_background(300, LONG_ANSWER_TOKENS)
    visitor.wait_for_first_token()
    try:
        yield from _take_short_turns(chat, "beside a guest")
    finally:
        visitor.cancel()
    answer.result()


def _open_long_chat(server: Server) -> Chat:
    chat = _open_chat(server, system_tokens=PROMPT_TOKENS // 2)
    with server.gpu.hurried():
        chat.send(PROMPT_TOKENS // 2, 1)
    for _ in range(2):
        chat.send(TURN_INPUT_TOKENS, 40)  # The server's timings recover from the hurry.
    return chat


def _take_short_turns(chat: Chat, where: str) -> Rows:
    turns = [chat.send(50, SHORT_ANSWER_TOKENS) for _ in range(NUM_TURNS)]
    token_ms = mean(_ms_per_token(turn, SHORT_ANSWER_TOKENS) for turn in turns)
    yield f"the agent's token {where}, ms", token_ms
    yield f"  its whole turn {where}, s", mean(turn.end - turn.start for turn in turns)


def _read_beside_answer(server: Server, tokens: int, key: str) -> tuple[Turn, float]:
    """Return the turn that reads a prompt, and the seconds of the answer's longest pause."""
    turn, answer = read_beside_answer(_open_chat(server), tokens, _open_chat(server, key))
    return turn, max(end - start for start, end in itertools.pairwise(answer.token_times))


def agents(server: Server, count: int = 4, tokens: int = PROMPT_TOKENS, num_keys: int = 2) -> Rows:
    """Agents, whose first prompts are already read, take ordinary turns all at once."""
    keys = itertools.cycle(KEYS[:num_keys])
    system_tokens = min(4000, tokens // 2)
    chats = [_open_chat(server, next(keys), system_tokens) for _ in range(count)]
    with server.gpu.hurried():
        for chat in chats:
            chat.send(tokens - system_tokens, 2)
    for _ in range(3):
        chats[-1].send(TURN_INPUT_TOKENS, 20)  # The server's timings recover from the hurry.

    def work(index: int) -> None:
        for turn in range(NUM_TURNS):
            num_halves = 1 + (index + turn) % 3
            chats[index].send(TURN_INPUT_TOKENS, TURN_OUTPUT_TOKENS * num_halves // 2)

    start = time.monotonic()
    with ThreadPoolExecutor(count) as pool:
        list(pool.map(work, range(count)))
    end = time.monotonic()
    yield f"{count} agents of {tokens:,} tokens, {count * NUM_TURNS} turns, s", end - start
    yield from _describe_work(server, start, end)


def _describe_work(server: Server, start: float, end: float) -> Rows:
    if passes := server.gpu.passes(start, end):
        yield "  on the busiest card, s", f"{card_seconds(passes):.2f}"
        yield "  tokens computed", f"{sum(one.tokens for one in passes):,}"


def subagents(server: Server, count: int = 3, prefix_tokens: int = 10_000) -> Rows:
    """An agent starts subagents with a common prefix, and goes on when they end."""
    parent = _open_long_chat(server)

    def work(index: int) -> list[Turn]:
        chat = _open_chat(server, "agent", prefix_tokens, seed=1 << 20)
        rng = random.Random(index)
        turns = []
        for mean_input in (400, 1500, 1500):
            num_input = round(mean_input * rng.uniform(0.3, 1.7))
            num_output = round(SHORT_ANSWER_TOKENS * rng.uniform(0.3, 1.7))
            turns.append(chat.send(num_input, num_output))
        return turns

    start = time.monotonic()
    with ThreadPoolExecutor(count) as pool:
        first_turns, *later_turns = zip(*pool.map(work, range(count)), strict=True)
    end = parent.send(500 * count, 1).end
    yield f"{count} subagents of three turns, s", end - start
    yield "  a subagent's first token, s", mean(map(_seconds_to_first_token, first_turns))
    later_waits = map(_seconds_to_first_token, itertools.chain(*later_turns))
    yield "  a later turn's first token, s", mean(later_waits)
    yield from _describe_work(server, start, end)


def decoders(server: Server, max_count: int = 4, tokens: int = 2000) -> Rows:
    """Two agents whose prompts are cached write at once, and then twice as many."""
    chats = [_open_chat(server) for _ in range(max_count)]
    with server.gpu.hurried():
        for index, chat in enumerate(chats):
            chat.send(tokens + 37 * index, 1)  # Equal positions would get equal drafts.
    count = 1
    while count < max_count:
        count = min(2 * count, max_count)
        with ThreadPoolExecutor(count) as pool:
            list(pool.map(lambda chat: chat.send(300, 40), chats[:count]))
            start = time.monotonic()
            list(pool.map(lambda chat: chat.send(10, SHORT_ANSWER_TOKENS), chats[:count]))
        end = time.monotonic()
        num_tokens = count * SHORT_ANSWER_TOKENS
        num_passes = sum(1 for one in server.gpu.passes(start, end) if one.tokens)
        yield f"{count} answers at once, s", end - start
        yield f"  tokens/s of all {count}", f"{num_tokens / (end - start):.1f}"
        if num_passes:
            yield f"  tokens per pass of all {count}", f"{num_tokens / num_passes:.2f}"
