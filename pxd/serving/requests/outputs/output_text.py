"""Turns output tokens into the text that the client sees, up to a stop string.

Text passes through the detokenizer, the stop matchers and the output parser, in this order. Each
may hold back text that is still ambiguous, and is flushed when the output finishes.

Returned text is final. Neither the whole text nor the order of reasoning, content and tool calls
may depend on how the tokens were divided among calls (`tests/api/dialects/test_stream_events.py`).
"""

import math
from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from operator import attrgetter

import msgspec

from pxd.chat.output_parser import OutputPart, ParsedOutput
from pxd.chat.tokenization.detokenizer import Vocabulary
from pxd.serving.requests.generation import Delta, ScoredPiece, TokenLogprobs, Tool
from pxd.serving.requests.outputs.stop_strings import AnswerStopMatcher, StopMatcher
from pxd.wire import Finish, Logprobs


class OutputText:
    """Turns tokens into deltas, without partial characters or parts of a stop string.

    The model's own stop strings end its turn anywhere. Others apply only to the answer.

    A token's log probabilities come with the first of its text that is content. Tokens without any,
    such as those of reasoning, calls or a stop string, get none. A token's id waits for its log
    probabilities, because clients pair them chunk by chunk.
    """

    def __init__(
        self,
        vocabulary: Vocabulary,
        stops: Sequence[str],
        prompt: Sequence[int],
        tools: Sequence[Tool] = (),
        *,
        one_call: bool = False,
        min_tokens: int = 0,
        skip_special_tokens: bool = False,
    ) -> None:
        """With `one_call`, the output ends after its first call. As in vLLM, a stop string counts
        only if it ends after the first `min_tokens` tokens."""
        self._vocabulary = vocabulary
        self._detokenizer = vocabulary.detokenizer()
        model_stops = {*vocabulary.stops, *(set(stops) & set(vocabulary.defaults.stop))}
        self._turn_matcher = StopMatcher(list(model_stops))
        self._answer_matcher = AnswerStopMatcher(
            list(set(stops) - model_stops), vocabulary.output_parser(prompt, tools)
        )
        self._parser = vocabulary.output_parser(prompt, tools)
        self._one_call = one_call
        self._has_tools = bool(tools)
        self._skipped: set[int] = set()
        if skip_special_tokens:
            # The parser and the stop matchers must still see their markers, which they remove.
            tool_format = vocabulary.tool_format if tools else None
            needed = (vocabulary.markers, tool_format, vocabulary.stops, list(stops))
            markers = msgspec.json.encode(needed)
            self._skipped = {
                each for each in vocabulary.control if vocabulary.piece(each) not in markers
            }
        self._num_protected_tokens_left = min_tokens
        # How many characters have entered the stop matchers, and how many they have passed on.
        self._decoded_chars = 0
        self._emitted_chars = 0
        self._pending_logprobs: deque[tuple[range, TokenLogprobs]] = deque()
        """Log probabilities that are not sent yet, each with its token's place in the text."""
        self._pending_ids: deque[int] = deque()

    def add(
        self, tokens: Sequence[int], logprobs: Sequence[Logprobs], finish: Finish | None
    ) -> list[Delta]:
        """Return the deltas for `tokens`. `logprobs` has one entry for each token, or is empty.

        There is one delta, unless the order within it would be wrong, as for text after a call.
        The last one has the counts and the ids. It finishes with "stop", whatever `finish` is, if
        a stop string was found.
        """
        text = ""
        stopped = False
        parsed: list[ParsedOutput] = []
        for index, token in enumerate(tokens):
            piece = "" if self._should_skip(token) else self._detokenizer.add([token])
            if logprobs:
                # A token that completes no character belongs to the next one.
                span = range(self._decoded_chars, self._decoded_chars + max(len(piece), 1))
                scored = decode_logprobs(self._vocabulary, token, logprobs[index])
                self._pending_logprobs.append((span, scored))
            if self._num_protected_tokens_left:
                self._num_protected_tokens_left -= 1
                for matcher in (self._turn_matcher, self._answer_matcher):
                    matcher.num_protected_chars = self._decoded_chars + len(piece)
            safe_text, stopped = self._match_stops(piece)
            text += safe_text
            if stopped:
                # Draft tokens accepted after the stop string are not part of the output.
                tokens = tokens[: index + 1]
                break
            # Elsewhere it does not matter which token has caused what, and one parse is cheaper.
            if self._one_call or self._skipped or not self._parser.is_in_content:
                parsed.append(self._parser.add(text))
                self._emitted_chars += len(text)
                text = ""
                if self._one_call and parsed[-1].calls:
                    tokens = tokens[: index + 1]
                    finish = None
                    break
        if finish is not None and not stopped:
            safe_text, stopped = self._match_stops(self._detokenizer.finish(), is_last=True)
            text += safe_text
        self._emitted_chars += len(text)
        is_all_emitted = finish is not None and self._emitted_chars == self._decoded_chars
        finish_reason: Finish | None = "stop" if stopped else finish
        if finish_reason is None:
            rest = self._parser.add(text)
        else:
            rest = self._parser.finish(text, cut=stopped or finish == "length")
        num_reasoning_tokens = sum(1 for output in parsed if output.reasoning)
        if rest.reasoning:
            num_reasoning_tokens += len(tokens) - len(parsed)
        parts = [part for output in (*parsed, rest) for part in output.parts]
        if self._one_call and any(part.call for part in parts):
            first_call = next(index for index, part in enumerate(parts) if part.call)
            parts = parts[: first_call + 1]
            finish_reason = "stop"
        *earlier, last = _split_at_reversals(parts)
        deltas = [
            Delta(
                text=output.content,
                tokens=0,
                logprobs=self._pop_logprobs(before=output.parts[-1].end),
                reasoning=output.reasoning,
                calls=output.calls,
            )
            for output in earlier
        ]
        ready_logprobs = self._pop_logprobs(flush=is_all_emitted)
        self._pending_ids.extend(tokens)
        last_delta = Delta(
            text=last.content,
            tokens=len(tokens),
            finish=finish_reason,
            logprobs=ready_logprobs,
            reasoning=last.reasoning,
            reasoning_tokens=num_reasoning_tokens,
            calls=last.calls,
            stopped_by=self._matched_stop,
            token_ids=self._pop_ids(flush=finish_reason is not None),
        )
        return [*deltas, last_delta]

    def _should_skip(self, token: int) -> bool:
        """Within a call, any control token may be a part of its syntax."""
        return token in self._skipped and (self._parser.is_in_content or not self._has_tools)

    @property
    def _matched_stop(self) -> str:
        return self._answer_matcher.matched_stop or self._turn_matcher.matched_stop

    def _match_stops(self, piece: str, *, is_last: bool = False) -> tuple[str, bool]:
        """Return the text that is safe to emit, and whether a stop string was found."""
        self._decoded_chars += len(piece)
        for matcher in (self._turn_matcher, self._answer_matcher):
            piece, stopped = matcher.add(piece)
            if is_last and not stopped:
                piece += matcher.finish()
            is_last |= stopped
        return piece, bool(self._matched_stop)

    def _pop_logprobs(
        self, *, before: float = math.inf, flush: bool = False
    ) -> tuple[TokenLogprobs, ...]:
        """Take the log probabilities of the tokens in the emitted content, and drop those of
        tokens that are known to be elsewhere. Only tokens that begin `before` that character
        count. `flush` says that no text follows."""
        parser = self._parser
        ready = []
        while self._pending_logprobs:
            span, logprobs = self._pending_logprobs[0]
            if span.start >= before:
                break
            index = bisect_right(parser.content_spans, span.start, key=attrgetter("stop"))
            is_content = any(
                content.start < span.stop for content in parser.content_spans[index : index + 1]
            )
            # Special tokens at the end have no text, but a completion lists every token.
            is_trailing = flush and span.start == self._decoded_chars and parser.is_in_content
            if is_content or is_trailing:
                ready.append(logprobs)
            elif span.stop > parser.num_decided_chars and not flush:
                break
            self._pending_logprobs.popleft()
        return tuple(ready)

    def _pop_ids(self, *, flush: bool) -> tuple[int, ...]:
        """Take the ids of the tokens that have no pending log probabilities, or all."""
        num_held = 0 if flush else len(self._pending_logprobs)
        num_ready = len(self._pending_ids) - num_held
        return tuple(self._pending_ids.popleft() for _ in range(num_ready))


def _split_at_reversals(parts: Sequence[OutputPart]) -> list[ParsedOutput]:
    """Divide `parts` into at least one run, each in a delta's order: reasoning, content, calls."""
    runs: list[list[OutputPart]] = [[]]
    last_rank = 0
    for part in parts:
        rank = 2 if part.call else 1 if part.content else 0
        if rank < last_rank:
            runs.append([])
        runs[-1].append(part)
        last_rank = rank
    return [ParsedOutput(run) for run in runs]


def decode_logprobs(vocabulary: Vocabulary, token: int, logprobs: Logprobs) -> TokenLogprobs:
    """Return a token's log probabilities with bytes in place of token ids."""
    piece = vocabulary.piece
    return TokenLogprobs(
        ScoredPiece(piece(token), logprobs.token),
        tuple(ScoredPiece(piece(other), value) for other, value in logprobs.top),
    )
