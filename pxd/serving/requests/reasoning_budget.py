"""Ends a model's reasoning when its budget is spent.

As in Qwen's recipe, the output is cut there, the end marker is appended, and all is submitted
again. So engines know nothing of budgets: to drafts, grammars and recoveries, the appended tokens
are output like any other.
"""

from collections.abc import Sequence

from pxd.chat.detokenizer import Vocabulary

MIN_TO_WRAP_UP = 256
"""A smaller budget has no tokens to spare for `Vocabulary.wrap_up`. A larger one includes all that
is appended."""


class ReasoningBudget:
    """Counts the reasoning tokens of one output."""

    def __init__(self, vocabulary: Vocabulary, prompt: Sequence[int], tokens: int | None) -> None:
        """`tokens` None means no limit."""
        self._parser = vocabulary.reasoning_parser(prompt)
        self._detokenizer = vocabulary.detokenizer()
        wrap_up = vocabulary.wrap_up if (tokens or 0) >= MIN_TO_WRAP_UP else ()
        self._closing = (*wrap_up, *vocabulary.end_of_reasoning)
        self._left = tokens - len(self._closing) if tokens and wrap_up else tokens

    def add(self, tokens: Sequence[int]) -> tuple[int, tuple[int, ...]]:
        """Return how many of the output's next `tokens` stay, and the tokens that must follow them
        instead of the rest, if any. The result does not depend on how the output is divided."""
        parser, count = self._parser, 0
        while self._left is not None and not parser.is_in_content:
            # A grammar would refuse half a character.
            if self._left <= 0 and parser.is_reasoning and not self._detokenizer.is_in_character:
                self._left = None
                return count, self._closing
            if count == len(tokens):
                break
            self._left -= parser.is_reasoning
            parser.add(self._detokenizer.add(tokens[count : count + 1]))
            count += 1
        return len(tokens), ()
