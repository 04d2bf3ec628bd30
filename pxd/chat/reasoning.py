"""Separates a model's thoughts from its answer while the text comes in.

mlx-lm has the same markers, but importing it needs MLX, which a node that takes requests may lack.
"""

import re
from typing import Any, Literal, NamedTuple


class Markers(NamedTuple):
    """The text before and after a model's thoughts.

    `plain` comes before an answer without any, and `after` may come between thoughts and answer.
    """

    begin: str
    end: str
    plain: str = ""
    after: str = ""


THINK = Markers("<think>", "</think>")
KNOWN = (
    THINK,
    Markers("<seed:think>", "</seed:think>"),
    Markers("<longcat_think>", "</longcat_think>"),
    Markers("<|think:start|>", "<|think:end|>"),
    # Gemma 4.
    Markers("<|channel>thought", "<channel|>"),
    # Harmony, the format of gpt-oss.
    Markers(
        "<|channel|>analysis<|message|>",
        "<|end|>",
        "<|channel|>final<|message|>",
        "<|start|>assistant<|channel|>final<|message|>",
    ),
    # Cohere.
    Markers("<|START_THINKING|>", "<|END_THINKING|>", after="<|START_RESPONSE|>"),
    # Mistral.
    Markers("[THINK]", "[/THINK]"),
    # Kimi K3.
    Markers(
        "<|open|>think<|sep|>",
        "<|close|>think<|sep|>",
        "<|open|>response<|sep|>",
        "<|open|>response<|sep|>",
    ),
)
_SPELLED = (
    *(markers for markers in KNOWN if not markers.after),
    # EXAONE Deep and Kimi-VL.
    Markers("<thought>", "</thought>"),
    Markers("◁think▷", "◁/think▷"),
)
"""Those that a model may write with ordinary tokens."""
_TOKEN = re.compile(r"<[^<>]+>|\[[^\[\]]+\]")


def markers_of(tokenizer: Any) -> Markers | None:
    """The markers whose tokens a transformers tokenizer has, or else those that its chat
    template spells out; None if there are none."""
    vocabulary = tokenizer.get_vocab()
    for markers in KNOWN:
        if all(token in vocabulary for token in _TOKEN.findall("".join(markers))):
            return markers
    template = str(tokenizer.chat_template or "")
    return next((each for each in _SPELLED if each.begin in template or each.end in template), None)


class ReasoningParser:
    """Divides an answer into (thought, said); returned text is final.

    Thoughts can only come first. White space around the markers belongs to them.
    """

    def __init__(self, markers: Markers | None, *, begun: bool = False) -> None:
        """`begun` says that the prompt already ends with the first marker."""
        self._markers = markers or Markers("", "")
        self._held = ""
        self._at: Literal["start", "thought", "gap", "said"] = "start" if markers else "said"
        self._begun, self._thinks = begun, False
        self.call = "", ""
        """The markers around calls. One that ends the answer inside a thought counts as said,
        because some models forget to end the thought first."""

    def add(self, text: str) -> tuple[str, str]:
        self._held += text
        if self._at == "start":
            self._look_for_the_beginning()
        thought = self._take_reasoning() if self._at == "thought" else ""
        if self._at == "gap":
            self._held = self._held.lstrip()
            after = self._markers.after
            if self._held and (self._held == after or not after.startswith(self._held)):
                self._held, self._at = self._held.removeprefix(after), "said"
        return thought, self._take(len(self._held)) if self._at == "said" else ""

    def finish(self) -> tuple[str, str]:
        """Return the text that was held back; the text has ended."""
        rest = self._take(len(self._held))
        if self._at == "thought" or (self._at == "start" and self._begun):
            begin, end = self.call
            called = len(rest)
            if end and rest.rstrip().endswith(end):
                called = rest.find(begin)
            thought = rest[:called].rstrip()
            return thought if self._thinks else thought.lstrip(), rest[called:]
        return "", rest

    def _take(self, end: int) -> str:
        taken, self._held = self._held[:end], self._held[end:]
        return taken

    def _look_for_the_beginning(self) -> None:
        begin, _, plain, _ = self._markers
        text = self._held.lstrip()
        if text.startswith(begin):
            self._held, self._at = text[len(begin) :], "thought"
        elif plain and text.startswith(plain):
            self._held, self._at = text[len(plain) :], "gap"
        elif not begin.startswith(text) and not plain.startswith(text):
            self._at = "thought" if self._begun else "said"

    def _take_reasoning(self) -> str:
        if not self._thinks:
            self._held = self._held.lstrip()
        end = self._markers.end
        place = self._held.find(end)
        certain = place if place >= 0 else self._certain(end, self.call[0])
        thought = self._held[:certain].rstrip()
        if place >= 0:
            self._held, self._at = self._held[place + len(end) :], "gap"
        else:
            self._held = self._held[len(thought) :]
        self._thinks = self._thinks or bool(thought)
        return thought

    def _certain(self, end: str, call: str) -> int:
        """Where the end of a thought, or a call, may begin."""
        if call and (place := self._held.find(call)) >= 0:
            return place
        return len(self._held) - max(_begun(end, self._held), _begun(call, self._held))


def _begun(marker: str, text: str) -> int:
    """How many characters of the beginning of `marker` the text ends with."""
    most = min(len(marker) - 1, len(text))
    return next((n for n in range(most, 0, -1) if text.endswith(marker[:n])), 0)
