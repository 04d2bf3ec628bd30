"""Separates a model's reasoning from its content while the text streams in.

mlx-lm has the same markers, but importing it needs MLX, which a node that takes requests may lack.

*Markers* are the texts around the reasoning, such as `<think>` and `</think>`. *Content* is the
response that follows it.

The result must not depend on how the text is cut into pieces (`tests/chat/test_reasoning.py`).
"""

import re
from typing import Any, Literal, NamedTuple


class ReasoningMarkers(NamedTuple):
    """The text before and after a model's reasoning.

    A few models, such as gpt-oss, also put a header before their content. It differs depending
    on whether reasoning came first. For all other models, both headers are empty.
    """

    begin: str
    end: str
    content_begin: str = ""
    content_begin_after_reasoning: str = ""


THINK = ReasoningMarkers("<think>", "</think>")
WRAP_UP_SENTENCE = (
    "\n\nConsidering the limited time by the user, I have to give the solution based on the "
    "thinking directly now."
)
"""Qwen's sentence for reasoning that is cut off. Without one, models reason on in their answer."""
KNOWN_MARKERS = (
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
    ReasoningMarkers(
        "<|START_THINKING|>", "<|END_THINKING|>", content_begin_after_reasoning="<|START_RESPONSE|>"
    ),
    # Mistral.
    ReasoningMarkers("[THINK]", "[/THINK]"),
)
"""Fallbacks for templates that print no reasoning, so that `learn_format` cannot learn markers."""
_PLAIN_TEXT_MARKERS = (
    *(markers for markers in KNOWN_MARKERS if not markers.content_begin_after_reasoning),
    # EXAONE Deep and Kimi-VL.
    ReasoningMarkers("<thought>", "</thought>"),
    ReasoningMarkers("◁think▷", "◁/think▷"),
)
"""The markers that a model may write with ordinary tokens."""
_TOKEN = re.compile(r"<[^<>]+>|\[[^\[\]]+\]")


def detect_reasoning_markers(tokenizer: Any) -> ReasoningMarkers | None:
    """Return the known markers in a tokenizer's vocabulary, or else its chat template, if any."""
    vocabulary = tokenizer.get_vocab()
    for markers in KNOWN_MARKERS:
        if all(token in vocabulary for token in _TOKEN.findall("".join(markers))):
            return markers
    template = str(tokenizer.chat_template or "")
    for markers in _PLAIN_TEXT_MARKERS:
        if markers.begin in template or markers.end in template:
            return markers
    return None


class ReasoningParser:
    """Splits the output into (reasoning, content); returned text is final.

    Reasoning can only come first. White space around the markers belongs to them.

    The state only moves forward: start, reasoning, gap (before the content), content. Text that
    could be the beginning of a marker is held back until more text decides.
    """

    def __init__(
        self, markers: ReasoningMarkers | None, *, starts_in_reasoning: bool = False
    ) -> None:
        """`starts_in_reasoning` says that the prompt already ends with the first marker."""
        self._markers = markers or ReasoningMarkers("", "")
        self._buffer = ""  # text that has arrived, but was not returned yet
        self._state: Literal["start", "reasoning", "gap", "content"] = (
            "start" if markers else "content"
        )
        self._starts_in_reasoning = starts_in_reasoning
        self._has_emitted_reasoning = False
        self.tool_call_markers = "", ""
        """The markers around tool calls. A call that ends the output inside the reasoning counts as
        content, because some models forget to end their reasoning first."""

    @property
    def is_reasoning(self) -> bool:
        return self._state == "reasoning" or (self._state == "start" and self._starts_in_reasoning)

    @property
    def is_in_content(self) -> bool:
        return self._state == "content"

    def add(self, text: str) -> tuple[str, str]:
        """Take more output, and return the new (reasoning, content)."""
        self._buffer += text
        if self._state == "start":
            self._find_start()
        reasoning = self._consume_reasoning() if self._state == "reasoning" else ""
        if self._state == "gap":
            self._skip_gap()
        content = self._consume(len(self._buffer)) if self._state == "content" else ""
        return reasoning, content

    def finish(self) -> tuple[str, str]:
        """Return the text that was held back; the text has ended."""
        rest = self._consume(len(self._buffer))
        if self.is_reasoning:
            begin, end = self.tool_call_markers
            call_start = len(rest)
            if end and begin in rest and rest.rstrip().endswith(end):
                call_start = rest.find(begin)
            reasoning = rest[:call_start].rstrip()
            if not self._has_emitted_reasoning:
                reasoning = reasoning.lstrip()
            return reasoning, rest[call_start:]
        return "", rest

    def _consume(self, end: int) -> str:
        """Remove the first `end` pending characters, and return them."""
        taken = self._buffer[:end]
        self._buffer = self._buffer[end:]
        return taken

    def _find_start(self) -> None:
        """Leave the state "start", unless the pending text could still become a marker."""
        begin = self._markers.begin
        end = self._markers.end
        content_begin = self._markers.content_begin
        text = self._buffer.lstrip()
        if text.startswith(begin):
            self._buffer = text.removeprefix(begin)
            self._state = "reasoning"
        elif content_begin and text.startswith(content_begin):
            self._buffer = text.removeprefix(content_begin)
            self._state = "gap"
        elif text.startswith(end):
            # Some models skip their reasoning this way.
            self._buffer = text.removeprefix(end)
            self._state = "gap"
        elif not any(marker.startswith(text) for marker in (begin, end, content_begin)):
            self._state = "reasoning" if self._starts_in_reasoning else "content"

    def _consume_reasoning(self) -> str:
        """Consume and return the reasoning that is certain. At its end marker, go to "gap"."""
        if not self._has_emitted_reasoning:
            self._buffer = self._buffer.lstrip()
        reasoning, end_marker, rest = self._buffer.partition(self._markers.end)
        if end_marker:
            reasoning = reasoning.rstrip()
            self._buffer = rest
            self._state = "gap"
        else:
            # Trailing white space stays in the buffer, since the end marker may follow.
            reasoning = self._buffer[: self._count_safe_chars()].rstrip()
            self._consume(len(reasoning))
        if reasoning:
            self._has_emitted_reasoning = True
        return reasoning

    def _skip_gap(self) -> None:
        """Drop the white space and the header before the content, once they are complete."""
        self._buffer = self._buffer.lstrip()
        header = self._markers.content_begin_after_reasoning
        is_partial_header = self._buffer != header and header.startswith(self._buffer)
        if self._buffer and not is_partial_header:
            self._buffer = self._buffer.removeprefix(header)
            self._state = "content"

    def _count_safe_chars(self) -> int:
        """Count the buffered characters before any possible end marker or tool call."""
        call_begin, _ = self.tool_call_markers
        if call_begin and call_begin in self._buffer:
            return self._buffer.index(call_begin)
        num_held_back = max(
            _partial_marker_length(self._markers.end, self._buffer),
            _partial_marker_length(call_begin, self._buffer),
        )
        return len(self._buffer) - num_held_back


def _partial_marker_length(marker: str, text: str) -> int:
    """Return the length of the longest proper prefix of `marker` that `text` ends with."""
    max_length = min(len(marker) - 1, len(text))
    for length in range(max_length, 0, -1):
        if text.endswith(marker[:length]):
            return length
    return 0
