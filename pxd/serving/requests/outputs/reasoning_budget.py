"""Ends a model's reasoning when its budget is spent.

As in Qwen's recipe, the output is cut there, the end marker is appended, and all is submitted
again. So engines know nothing of budgets: to drafts, grammars and recoveries, the appended tokens
are output like any other.
"""

from collections.abc import Sequence

from pxd.chat.conversation import Tool
from pxd.chat.tokenization.detokenizer import Vocabulary

MIN_TO_WRAP_UP = 256
"""The smallest budget that has room for `Vocabulary.wrap_up`. In a budget of at least this size,
the appended tokens count too."""


class ReasoningBudget:
    """Counts the reasoning tokens of one output."""

    def __init__(
        self,
        vocabulary: Vocabulary,
        prompt: Sequence[int],
        tokens: int | None,
        tools: Sequence[Tool] = (),
    ) -> None:
        """`tokens` None means no limit. A call of one of the `tools` is never cut."""
        self._parser = vocabulary.output_parser(prompt, tools)
        self._detokenizer = vocabulary.detokenizer()
        # The tokens of a sentence that leads from the reasoning over to the answer.
        wrap_up = vocabulary.wrap_up if (tokens or 0) >= MIN_TO_WRAP_UP else ()
        self._closing_tokens = (*wrap_up, *vocabulary.end_of_reasoning)
        self._tokens_left = tokens
        """None if there is no limit, or once the reasoning has been cut."""
        if tokens and wrap_up:
            self._tokens_left = tokens - len(self._closing_tokens)

    def add(self, tokens: Sequence[int]) -> tuple[int, tuple[int, ...]]:
        """Count the output's next tokens. How the output is divided into calls does not matter.

        Returns:
            How many of `tokens` to keep, and the closing tokens that replace the rest. There are
            closing tokens only in the call in which the budget runs out.
        """
        if not tokens:
            return 0, ()  # A heartbeat. A cut would take a waiting request to the front.
        parser = self._parser
        num_kept = 0
        # Before the first marker is complete, the parser may be in neither reasoning nor content.
        while self._tokens_left is not None and not parser.is_in_content:
            is_exhausted = self._tokens_left <= 0 and parser.is_reasoning
            # Never cut within a multi-byte character: a grammar would reject the result.
            if is_exhausted and not self._detokenizer.has_partial_character:
                self._tokens_left = None
                return num_kept, self._closing_tokens
            if num_kept == len(tokens):
                break
            if parser.is_reasoning:
                self._tokens_left -= 1
            parser.add(self._detokenizer.add(tokens[num_kept : num_kept + 1]))
            num_kept += 1
        return len(tokens), ()
