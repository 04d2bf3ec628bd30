"""What coding agents and a guest ask of a server on priced cards. Each scenario yields its rows."""

import itertools
import random
import time
from concurrent.futures import ThreadPoolExecutor
from statistics import mean, median

from pxd.planning.workload import PROMPT_TOKENS, TURN_INPUT_TOKENS, TURN_OUTPUT_TOKENS
from pxd.scheduler.blocks import BLOCK_TOKENS
from tests.checks.bench.card_agent import QUOTES, Agent
from tests.checks.bench.card_servers import KEYS, MODEL, Server
from tests.checks.bench.race import Rows
from tests.checks.households.computer import card_seconds
from tests.checks.households.people import LONG_ANSWER_TOKENS, Chat, Turn, read_beside_answer
from tests.simulated_card.card import Pass

NUM_TURNS = 3
NUM_TIMED_TURNS = 8
NUM_ANSWERS = 2
SHORT_ANSWER_TOKENS = 250
"""The usual length of an agent's answer."""


def _open_chat(server: Server, key: str = "agent", system_tokens: int = 20) -> Chat:
    return Chat(server.computers[0], server.keys[key], MODEL, system_tokens)


def _passes_until_answer(server: Server, turn: Turn) -> list[Pass]:
    return server.passes(turn.start, turn.first_token_at)


def _format_seconds(passes: list[Pass]) -> str:
    return f"{card_seconds(passes):.2f}"


def _format_sizes(passes: list[Pass]) -> str:
    sizes = [one.tokens for one in passes if one.tokens > 1]
    return " ".join(map(str, sizes)) if len(sizes) < 6 else f"{len(sizes)} of {median(sizes):.0f}"


def prompt(server: Server, tokens: int = PROMPT_TOKENS) -> Rows:
    """A cold prompt, and ordinary turns. A turn's price depends on where in a block it ends."""
    chat = _open_chat(server, system_tokens=tokens // 2)
    cold = _passes_until_answer(server, chat.send(tokens // 2, TURN_OUTPUT_TOKENS))
    yield f"a cold prompt of {tokens:,} tokens", _format_seconds(cold)
    yield "  the prompt's passes", _format_sizes(cold)
    turns = []
    for extra_tokens in range(0, BLOCK_TOKENS, BLOCK_TOKENS // NUM_TIMED_TURNS):
        turn = chat.send(TURN_INPUT_TOKENS + extra_tokens, TURN_OUTPUT_TOKENS)
        turns.append(_passes_until_answer(server, turn))
    slowest = max(turns, key=card_seconds)
    yield "the first token of an ordinary turn", f"{mean(map(card_seconds, turns)):.2f}"
    yield f"  the slowest of those {len(turns)}", _format_seconds(slowest)
    yield "  that turn's passes", _format_sizes(slowest)


def session(server: Server, tokens: int = PROMPT_TOKENS, output_tokens: int = 100) -> Rows:
    """On the clock: a cold prompt, and then turns and decoding over each link."""
    _open_chat(server).send(300, 8)  # so that the server has timings
    chat = _open_chat(server, system_tokens=tokens // 2)
    cold = chat.send(tokens // 2, 1)
    passes = _passes_until_answer(server, cold)
    yield f"a cold prompt of {tokens:,} tokens, s", _seconds_to_first_token(cold)
    yield "  on the busiest card", _format_seconds(passes)
    yield "  its passes", _format_sizes(passes)
    for link in server.links or [""]:
        if link:
            server.use_link(link)
        where = f" on {link}" if link else ""
        # A turn's price depends on where in a block it ends.
        extras = (index * BLOCK_TOKENS // NUM_TURNS for index in range(NUM_TURNS))
        turns = [chat.send(TURN_INPUT_TOKENS + extra, 8) for extra in extras]
        yield f"a turn's first token{where}, s", mean(map(_seconds_to_first_token, turns))
        yield (
            f"  the last turn's passes{where}",
            _format_sizes(_passes_until_answer(server, turns[-1])),
        )
        answer = chat.send(20, output_tokens)
        yield f"a decoded token{where}, ms", _ms_per_token(answer, output_tokens)
        yield from _describe_passes(server, [(answer, output_tokens)], where)


def decode(server: Server, tokens: int = PROMPT_TOKENS, output_tokens: int = 1000) -> Rows:
    """On the clock: an agent thinks and edits, and quotes its long context as real ones do."""
    agent = Agent(server, tokens)
    with server.hurried():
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
            passes = [one for one in server.passes(turn.start, turn.end) if one.tokens]
            pass_ms = 1000 * median(one.seconds for one in passes[-5:])
            yield f"a pass at {length:,} tokens, {state} pool, the card's ms", f"{pass_ms:.1f}"

    with server.hurried():
        yield from time_chats("empty")
        for _ in range(num_chats):
            _open_chat(server).send(tokens, 2)
        yield from time_chats("full")


def _describe_passes(server: Server, answers: list[tuple[Turn, int]], where: str) -> Rows:
    """Count the card's passes for answers of these lengths, in the same way for all servers."""
    spans = [(turn.first_token_at, turn.token_times[-1]) for turn, _ in answers]
    passes = [one for span in spans for one in server.passes(*span)]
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
    passes = _passes_until_answer(server, _open_chat(server).send(tokens, 1))
    yield f"{tokens:,} tokens alone", _format_seconds(passes)
    turn, _ = _read_beside_answer(server, tokens, "agent")
    yield "  beside an answer for the same key", _format_seconds(_passes_until_answer(server, turn))
    turn, pause_s = _read_beside_answer(server, tokens, "guest")
    yield "  beside a guest's answer", _format_seconds(_passes_until_answer(server, turn))
    yield "  the same on the clock", _seconds_to_first_token(turn)
    yield "  that guest's longest pause, on the clock", pause_s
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
    with server.hurried():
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
    with server.hurried():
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
    title = f"{count} agents of {tokens:,} tokens, {count * NUM_TURNS} turns"
    passes = server.passes(start, end)
    yield title, _format_seconds(passes)
    yield "  tokens computed", f"{sum(one.tokens for one in passes):,}"
    yield "  on the clock", end - start


def subagents(server: Server, count: int = 3, prefix_tokens: int = 10_000) -> Rows:
    """On the clock: an agent starts subagents with a common prefix, and goes on when they end."""
    parent = _open_long_chat(server)

    def work(index: int) -> list[Turn]:
        chat = Chat(
            server.computers[0], server.keys["agent"], MODEL, prefix_tokens, system_seed=1 << 20
        )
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
    yield "  tokens computed", f"{sum(one.tokens for one in server.passes(start, end)):,}"


def decoders(server: Server, max_count: int = 4, tokens: int = 2000) -> Rows:
    """On the clock: two agents whose prompts are cached write at once, and then twice as many."""
    chats = [_open_chat(server) for _ in range(max_count)]
    with server.hurried():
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
        num_passes = sum(1 for one in server.passes(start, end) if one.tokens)
        yield f"{count} answers at once, s", end - start
        yield f"  tokens/s of all {count}", f"{num_tokens / (end - start):.1f}"
        yield f"  tokens per pass of all {count}", f"{num_tokens / num_passes:.2f}"
