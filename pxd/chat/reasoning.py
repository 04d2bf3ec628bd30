"""Separates a model's reasoning from its content while the text streams in.

mlx-lm has the same markers, but importing it needs MLX, which a node that takes requests may lack.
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
"""For templates that print no reasoning, from which `learn_format` could learn the markers."""
_SPELLED = (
    *(markers for markers in KNOWN if not markers.after),
    # EXAONE Deep and Kimi-VL.
    ReasoningMarkers("<thought>", "</thought>"),
    ReasoningMarkers("◁think▷", "◁/think▷"),
)
"""Those that a model may write with ordinary tokens."""
_TOKEN = re.compile(r"<[^<>]+>|\[[^\[\]]+\]")


def markers_of(tokenizer: Any) -> ReasoningMarkers | None:
    """The markers whose tokens a transformers tokenizer has, or else those that its chat
    template spells out; None if there are none."""
    vocabulary = tokenizer.get_vocab()
    for markers in KNOWN:
        if all(token in vocabulary for token in _TOKEN.findall("".join(markers))):
            return markers
    template = str(tokenizer.chat_template or "")
    return next((each for each in _SPELLED if each.begin in template or each.end in template), None)


class ReasoningParser:
    """Splits the output into (reasoning, content); returned text is final.

    Reasoning can only come first. White space around the markers belongs to them.
    """

    def __init__(self, markers: ReasoningMarkers | None, *, begun: bool = False) -> None:
        """`begun` says that the prompt already ends with the first marker."""
        self._markers = markers or ReasoningMarkers("", "")
        self._held = ""
        self._at: Literal["start", "reasoning", "gap", "content"] = (
            "start" if markers else "content"
        )
        self._begun, self._thinks = begun, False
        self.call = "", ""
        """The markers around tool calls. A call that ends the output inside the reasoning counts as
        content, because some models forget to end their reasoning first."""

    @property
    def is_reasoning(self) -> bool:
        return self._at == "reasoning" or (self._at == "start" and self._begun)

    @property
    def is_in_content(self) -> bool:
        return self._at == "content"

    def add(self, text: str) -> tuple[str, str]:
        self._held += text
        if self._at == "start":
            self._find_start()
        reasoning = self._take_reasoning() if self._at == "reasoning" else ""
        if self._at == "gap":
            self._held = self._held.lstrip()
            after = self._markers.after
            if self._held and (self._held == after or not after.startswith(self._held)):
                self._held, self._at = self._held.removeprefix(after), "content"
        return reasoning, self._take(len(self._held)) if self._at == "content" else ""

    def finish(self) -> tuple[str, str]:
        """Return the text that was held back; the text has ended."""
        rest = self._take(len(self._held))
        if self.is_reasoning:
            begin, end = self.call
            called = len(rest)
            if end and begin in rest and rest.rstrip().endswith(end):
                called = rest.find(begin)
            reasoning = rest[:called].rstrip()
            return reasoning if self._thinks else reasoning.lstrip(), rest[called:]
        return "", rest

    def _take(self, end: int) -> str:
        taken, self._held = self._held[:end], self._held[end:]
        return taken

    def _find_start(self) -> None:
        begin, end, plain, _ = self._markers
        text = self._held.lstrip()
        if text.startswith(begin):
            self._held, self._at = text[len(begin) :], "reasoning"
        elif plain and text.startswith(plain):
            self._held, self._at = text[len(plain) :], "gap"
        elif text.startswith(end):
            # Some models skip their reasoning this way.
            self._held, self._at = text[len(end) :], "gap"
        elif not any(marker.startswith(text) for marker in (begin, end, plain)):
            self._at = "reasoning" if self._begun else "content"

    def _take_reasoning(self) -> str:
        if not self._thinks:
            self._held = self._held.lstrip()
        end = self._markers.end
        index = self._held.find(end)
        certain = index if index >= 0 else self._certain(end, self.call[0])
        reasoning = self._held[:certain].rstrip()
        if index >= 0:
            self._held, self._at = self._held[index + len(end) :], "gap"
        else:
            self._held = self._held[len(reasoning) :]
        self._thinks = self._thinks or bool(reasoning)
        return reasoning

    def _certain(self, end: str, call: str) -> int:
        """Where the end of the reasoning, or a call, may begin."""
        if call and (index := self._held.find(call)) >= 0:
            return index
        return len(self._held) - max(_begun(end, self._held), _begun(call, self._held))


def _begun(marker: str, text: str) -> int:
    """How many characters of the beginning of `marker` the text ends with."""
    max_length = min(len(marker) - 1, len(text))
    return next((n for n in range(max_length, 0, -1) if text.endswith(marker[:n])), 0)
