"""Separates a model's reasoning from its content while the text streams in.

mlx-lm has the same markers, but importing it needs MLX, which a node that takes requests may lack.

*Markers* are the texts around the reasoning, such as `<think>` and `</think>`. *Content* is the
response that follows it.
"""

import re
from typing import Any, Literal, NamedTuple


class ReasoningMarkers(NamedTuple):
    """The text before and after a model's reasoning.

    `plain` comes before content without reasoning, and `after` may come between reasoning and
    content.
    """

    begin: str
    end: str
    plain: str = ""
    after: str = ""


THINK = ReasoningMarkers("<think>", "</think>")
WRAP_UP = (
    "\n\nConsidering the limited time by the user, I have to give the solution based on the "
    "thinking directly now."
)
"""Qwen's sentence for reasoning that is cut off. Without one, models reason on in their answer."""
KNOWN = (
    THINK,
    ReasoningMarkers("<seed:think>", "</seed:think>"),
    ReasoningMarkers("<longcat_think>", "</longcat_think>"),
    ReasoningMarkers("<|think:start|>", "<|think:end|>"),
    # Gemma 4.
    ReasoningMarkers("<|channel>thought", "<channel|>"),
    # Harmony, the format of gpt-oss.
    ReasoningMarkers(
        "<|channel|>analysis<|message|>",
        "<|end|>",
        "<|channel|>final<|message|>",
        "<|start|>assistant<|channel|>final<|message|>",
    ),
    # Cohere.
    ReasoningMarkers("<|START_THINKING|>", "<|END_THINKING|>", after="<|START_RESPONSE|>"),
    # Mistral.
    ReasoningMarkers("[THINK]", "[/THINK]"),
)
"""Fallbacks for templates that print no reasoning, so that `learn_format` cannot learn markers."""
_SPELLED = (
    *(markers for markers in KNOWN if not markers.after),
    # EXAONE Deep and Kimi-VL.
    ReasoningMarkers("<thought>", "</thought>"),
    ReasoningMarkers("◁think▷", "◁/think▷"),
)
"""The markers that a model may write with ordinary tokens."""
_TOKEN = re.compile(r"<[^<>]+>|\[[^\[\]]+\]")


def markers_of(tokenizer: Any) -> ReasoningMarkers | None:
    """Return the known markers in a tokenizer's vocabulary, or else its chat template, if any."""
    vocabulary = tokenizer.get_vocab()
    for markers in KNOWN:
        if all(token in vocabulary for token in _TOKEN.findall("".join(markers))):
            return markers
    template = str(tokenizer.chat_template or "")
    for markers in _SPELLED:
        if markers.begin in template or markers.end in template:
            return markers
    return None


class ReasoningParser:
    """Splits the output into (reasoning, content); returned text is final.

    Reasoning can only come first. White space around the markers belongs to them.

    The state only moves forward: start, reasoning, gap (before the content), content. Text that
    could be the beginning of a marker is held back until more text decides.
    """

    def __init__(self, markers: ReasoningMarkers | None, *, begun: bool = False) -> None:
        """`begun` says that the prompt already ends with the first marker."""
        self._markers = markers or ReasoningMarkers("", "")
        self._pending = ""  # text that has arrived, but was not returned yet
        self._state: Literal["start", "reasoning", "gap", "content"] = (
            "start" if markers else "content"
        )
        self._prompt_opens_reasoning = begun
        self._has_reasoning = False  # whether any was returned; until then, strip white space
        self.call = "", ""
        """The markers around tool calls. A call that ends the output inside the reasoning counts as
        content, because some models forget to end their reasoning first."""

    @property
    def is_reasoning(self) -> bool:
        return self._state == "reasoning" or (
            self._state == "start" and self._prompt_opens_reasoning
        )

    @property
    def is_in_content(self) -> bool:
        return self._state == "content"

    def add(self, text: str) -> tuple[str, str]:
        """Take more output, and return the new (reasoning, content)."""
        self._pending += text
        if self._state == "start":
            self._find_start()
        reasoning = self._take_reasoning() if self._state == "reasoning" else ""
        if self._state == "gap":
            self._skip_gap()
        content = self._take(len(self._pending)) if self._state == "content" else ""
        return reasoning, content

    def finish(self) -> tuple[str, str]:
        """Return the text that was held back; the text has ended."""
        rest = self._take(len(self._pending))
        if self.is_reasoning:
            begin, end = self.call
            call_start = len(rest)
            if end and begin in rest and rest.rstrip().endswith(end):
                call_start = rest.find(begin)
            reasoning = rest[:call_start].rstrip()
            if not self._has_reasoning:
                reasoning = reasoning.lstrip()
            return reasoning, rest[call_start:]
        return "", rest

    def _take(self, end: int) -> str:
        """Remove the first `end` pending characters, and return them."""
        taken = self._pending[:end]
        self._pending = self._pending[end:]
        return taken

    def _find_start(self) -> None:
        """Leave the state "start", unless the pending text could still become a marker."""
        begin = self._markers.begin
        end = self._markers.end
        plain = self._markers.plain
        text = self._pending.lstrip()
        if text.startswith(begin):
            self._pending = text.removeprefix(begin)
            self._state = "reasoning"
        elif plain and text.startswith(plain):
            self._pending = text.removeprefix(plain)
            self._state = "gap"
        elif text.startswith(end):
            # Some models skip their reasoning this way.
            self._pending = text.removeprefix(end)
            self._state = "gap"
        elif not any(marker.startswith(text) for marker in (begin, end, plain)):
            self._state = "reasoning" if self._prompt_opens_reasoning else "content"

    def _take_reasoning(self) -> str:
        """Consume and return the reasoning that is certain. At its end marker, go to "gap"."""
        if not self._has_reasoning:
            self._pending = self._pending.lstrip()
        end = self._markers.end
        index = self._pending.find(end)
        call_begin, _ = self.call
        length = index if index >= 0 else self._safe_length(end, call_begin)
        reasoning = self._pending[:length].rstrip()
        if index >= 0:
            self._pending = self._pending[index + len(end) :]
            self._state = "gap"
        else:
            # Trailing white space stays pending, since the end marker may follow.
            self._pending = self._pending[len(reasoning) :]
        if reasoning:
            self._has_reasoning = True
        return reasoning

    def _skip_gap(self) -> None:
        """Drop white space and the `after` marker, and go to "content" once that is decided."""
        self._pending = self._pending.lstrip()
        after = self._markers.after
        is_partial_marker = self._pending != after and after.startswith(self._pending)
        if self._pending and not is_partial_marker:
            self._pending = self._pending.removeprefix(after)
            self._state = "content"

    def _safe_length(self, end: str, call: str) -> int:
        """Return how much held text comes before any possible start of `end` or `call`."""
        call_start = self._pending.find(call) if call else -1
        if call_start >= 0:
            return call_start
        return len(self._pending) - max(_overlap(end, self._pending), _overlap(call, self._pending))


def _overlap(marker: str, text: str) -> int:
    """Return the length of the longest proper prefix of `marker` that `text` ends with."""
    max_length = min(len(marker) - 1, len(text))
    return next((n for n in range(max_length, 0, -1) if text.endswith(marker[:n])), 0)
