"""Turns output tokens into the text that the client sees, up to a stop string."""

from collections import deque
from collections.abc import Sequence

from pxd.chat.detokenizer import Vocabulary
from pxd.chat.tool_calls import ToolCallParser
from pxd.serving.requests.generation import Delta, ScoredPiece, TokenLogprobs, Tool
from pxd.serving.requests.stop_strings import StopMatcher
from pxd.wire import Finish, Logprobs


class OutputText:
    """Turns tokens into deltas, without partial characters or parts of a stop string.

    Stop strings also end reasoning.

    A token's log probabilities come with the text in which the token begins. Tokens that begin in a
    stop string are left out.
    """

    def __init__(
        self,
        vocabulary: Vocabulary,
        stops: Sequence[str],
        prompt: Sequence[int],
        tools: Sequence[Tool] = (),
        *,
        one_call: bool = False,
    ) -> None:
        """With `one_call`, the output ends after its first call."""
        self._vocabulary = vocabulary
        self._detokenizer = vocabulary.detokenizer()
        self._stops = StopMatcher(stops)
        self._reasoning = vocabulary.reasoning_parser(prompt)
        allowed = [tool for tool in tools if tool.is_allowed]
        self._calls = ToolCallParser(vocabulary.tool_format, allowed)
        self._one_call = one_call
        if allowed:
            self._reasoning.call = vocabulary.tool_format.outer_markers
        self._decoded = self._emitted = 0
        self._waiting: deque[tuple[int, TokenLogprobs]] = deque()

    def add(
        self, tokens: Sequence[int], logprobs: Sequence[Logprobs], finish: Finish | None
    ) -> Delta:
        """Return the delta for `tokens`. `logprobs` has one entry for each, or is empty.

        The delta finishes with "stop", whatever `finish` is, if a stop string was found.
        """
        text, stopped = "", False
        for index, token in enumerate(tokens):
            if logprobs:
                self._waiting.append(
                    (self._decoded, with_pieces(self._vocabulary, token, logprobs[index]))
                )
            certain, stopped = self._pass_on(self._detokenizer.add([token]))
            text += certain
            if stopped:
                # Draft tokens accepted after the stop string are not part of the output.
                tokens = tokens[: index + 1]
                break
        if finish is not None and not stopped:
            certain, stopped = self._pass_on(self._detokenizer.finish())
            text += certain + self._stops.finish()
        self._emitted += len(text)
        complete = finish is not None and self._emitted == self._decoded
        ended: Finish | None = "stop" if stopped else finish
        reasoning, content = self._reasoning.add(text)
        if ended is not None:
            reasoning_rest, content_rest = self._reasoning.finish()
            reasoning, content = reasoning + reasoning_rest, content + content_rest
        content, calls = self._calls.add(content)
        if ended is not None:
            content_rest, last_calls = self._calls.finish(cut=ended == "length")
            content, calls = content + content_rest, calls + last_calls
        if self._one_call and calls:
            calls, ended = calls[:1], "stop"
        scored = self._ready(complete)
        stop = self._stops.found
        return Delta(content, len(tokens), ended, scored, reasoning, calls, stop, tuple(tokens))

    def _pass_on(self, piece: str) -> tuple[str, bool]:
        self._decoded += len(piece)
        return self._stops.add(piece)

    def _ready(self, everything: bool) -> tuple[TokenLogprobs, ...]:
        ready = []
        while self._waiting and (everything or self._waiting[0][0] < self._emitted):
            ready.append(self._waiting.popleft()[1])
        return tuple(ready)


def with_pieces(vocabulary: Vocabulary, token: int, logprobs: Logprobs) -> TokenLogprobs:
    piece = vocabulary.piece
    return TokenLogprobs(
        ScoredPiece(piece(token), logprobs.token),
        tuple(ScoredPiece(piece(other), value) for other, value in logprobs.top),
    )
