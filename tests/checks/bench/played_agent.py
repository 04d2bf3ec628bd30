"""A coding agent whose requests are shaped like Claude Code's, and whose answers the card plays."""

import itertools
import random
import re
import time
from collections.abc import Iterator
from typing import Any

from pxd.models.formats.gguf import read_header
from pxd.planning.workload import TURN_INPUT_TOKENS
from tests.checks.bench.gpu_servers import Server
from tests.checks.households.computer import Failure
from tests.checks.households.people import Turn
from tests.simulated_card.shapes import WORDS, random_text

MATCH_TOKENS = 4
"""A token continues a quote if it has occurred before, after the same tokens, this many."""
SAMPLE_TOKENS = 1850
QUOTES = {
    "thinking": {1: 39, 2: 32, 5: 19, 10: 9, 22: 3, 43: 1},
    "editing": {1: 20, 2: 24, 5: 29, 11: 15, 21: 8, 44: 5, 90: 1, 250: 1},
}
"""How many quotes continue for each length, in `SAMPLE_TOKENS` of output.

They were counted for Qwen3.8-27B on Terminal-Bench, and for Claude in the agent pi. With the markup
of two tool calls, 27 % and 62 % of the tokens continue a quote.
"""
PHRASE_LENGTHS = (1, 1, 1, 1, 2, 2, 2, 3, 4)
"""Of the text between quotes, which repeats just enough to mislead prompt lookup."""
THINKING_SHARES = {"thinking": 0.8, "editing": 0.1}
QUOTED_CHANCE = 0.97
"""That the MTP head is right about a token that continues a quote. This is assumed."""
OTHER_CHANCE = 0.69
"""The same for other tokens. It gives thinking the 57 to 60 % of three drafts of a real server."""
NUM_TOOLS = 16
ANSWER = (
    "{thinking}\n</think>\n\n<tool_call>\n<function=tool0>\n"
    "<parameter=text>\n{text}\n</parameter>\n</function>\n</tool_call><|im_end|>"
)


def generate_words(kind: str, source: list[str]) -> Iterator[str]:
    """Yield endless output of one of the kinds in `QUOTES`, which quotes the words of `source`."""
    rng = random.Random(kind)
    lengths = []
    for length, count in QUOTES[kind].items():
        lengths += [MATCH_TOKENS + length] * count
    while sum(lengths) < SAMPLE_TOKENS:
        lengths.append(rng.choice(PHRASE_LENGTHS))
    while True:
        rng.shuffle(lengths)
        for length in lengths:
            start = rng.randrange(max(1, len(source) - length))
            yield from source[start : start + length]


def split_tokens(text: str) -> list[str]:
    """Split text as a stand-in's tokenizer does, and spell the tokens as its vocabulary does."""
    spelled = text.replace(" ", "Ġ").replace("\n", "Ċ")
    return re.findall(r"Ġ[a-z]+|</think>|<\|im_end\|>|.", spelled)


def mark_quotes(earlier: list[str], output: list[str]) -> list[bool]:
    """Return whether each token of `output` continues a quote."""
    tokens = earlier + output
    seen = set()
    marks = []
    for index in range(len(tokens)):
        ngram = tuple(tokens[max(0, index - MATCH_TOKENS) : index + 1])
        marks.append(ngram in seen)
        seen.add(ngram)
    return marks[len(earlier) :]


class Agent:
    """A conversation that is the same for every server. Its methods raise `Failure`."""

    def __init__(self, server: Server, num_tokens: int) -> None:
        """Half of its first `num_tokens` are instructions and tools, and half are files."""
        metadata = read_header(server.file).metadata
        if "<parameter=" not in metadata["tokenizer.chat_template"]:
            raise Failure("the card plays tool calls only in Qwen's format")
        self._server = server
        self._ids = {token: index for index, token in enumerate(metadata["tokenizer.ggml.tokens"])}
        self._rng = random.Random("agent")
        files = self._rng.choices(WORDS, k=num_tokens // 2)
        self._words = {kind: generate_words(kind, files) for kind in QUOTES}
        task = " ".join(["I", *files])
        self._quotable = split_tokens(task)
        self._body = _build_request(task, num_tokens // 2) | {"model": server.model}

    def take_turn(self, kind: str, num_tokens: int) -> tuple[Turn, int]:
        """Have about `num_tokens` written, and add a tool's result. Also return their number."""
        num_words = max(0, num_tokens - len(split_tokens(ANSWER.format(thinking="I", text="I"))))
        words = list(itertools.islice(self._words[kind], num_words))
        num_thinking = round(THINKING_SHARES[kind] * num_words)
        # Templates trim texts, so these must not begin with a space.
        thinking = " ".join(["I", *words[:num_thinking]])
        text = " ".join(["I", *words[num_thinking:]])
        output = split_tokens(ANSWER.format(thinking=thinking, text=text))
        self._give_to_cards(output)
        turn = self._send()
        if thinking not in turn.text or text not in turn.text:
            raise Failure(f"the server did not write the card's answer, but {turn.text[:80]!r}")
        self._quotable += output
        self._add_messages(thinking, text)
        return turn, len(output)

    def _give_to_cards(self, output: list[str]) -> None:
        marks = mark_quotes(self._quotable, output)
        chances = [QUOTED_CHANCE if is_quoted else OTHER_CHANCE for is_quoted in marks]
        are_drafted = [self._rng.random() < chance for chance in chances]
        for card in self._server.gpu.cards:
            card.play_answer([self._ids[token] for token in output], are_drafted)

    def _send(self) -> Turn:
        turn = Turn(time.monotonic())
        for event in self._server.stream("/v1/messages", self._body, self._server.key("agent")):
            if delta := event.get("delta"):
                turn.text += delta.get("thinking") or delta.get("partial_json") or ""
                turn.token_times.append(time.monotonic())
        return turn

    def _add_messages(self, thinking: str, text: str) -> None:
        messages = self._body["messages"]
        call_id = f"toolu_{len(messages)}"
        answer = [
            {"type": "thinking", "thinking": thinking, "signature": "AA=="},
            {"type": "tool_use", "id": call_id, "name": "tool0", "input": {"text": text}},
        ]
        content = random_text(TURN_INPUT_TOKENS, NUM_TOOLS + len(messages))
        result = {"type": "tool_result", "tool_use_id": call_id, "content": content}
        messages.append({"role": "assistant", "content": answer})
        messages.append({"role": "user", "content": [result]})


def _build_request(task: str, num_system_tokens: int) -> dict[str, Any]:
    """Like Claude Code, ask for thinking, offer tools, and leave sampling to the server."""
    third = num_system_tokens // 3  # for the instructions, the descriptions, and the tools' markup
    schema = {"type": "object", "properties": {"text": {"type": "string"}}, "required": ["text"]}
    tools = []
    for index in range(NUM_TOOLS):
        description = random_text(third // NUM_TOOLS, index + 1)
        tools.append({"name": f"tool{index}", "description": description, "input_schema": schema})
    system = {"type": "text", "text": random_text(third), "cache_control": {"type": "ephemeral"}}
    return {
        "max_tokens": 16_000,
        "thinking": {"type": "adaptive"},
        "output_config": {"effort": "medium"},
        "system": [system],
        "tools": tools,
        "messages": [{"role": "user", "content": [{"type": "text", "text": task}]}],
    }
