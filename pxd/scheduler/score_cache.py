"""Keeps the logprobs of recent prompts, so that an evaluation scores a shared prefix only once.

The KV cache has no logits, so a hit alone could not spare a `Score` task any token. But a prompt
whose first scores are known needs only KV for those tokens. Its sequence takes them as if it had
scored them, and then resumes from the prefix cache, or prefills what is missing, like any other.

Scores are filed under the salted hashes of the KV cache, so they reach nobody whom a prefix hit
would not. They are of the model's own probabilities, which no sampling parameter changes.
"""

from collections import OrderedDict

from msgspec.structs import replace

from pxd.request_options import scored_tokens
from pxd.scheduler.blocks import BLOCK_TOKENS, BlockHash, count_common, round_down_to_blocks
from pxd.scheduler.partial_hits import MAX_SIBLINGS
from pxd.scheduler.requests import Generated, Sequence
from pxd.wire import Logprobs

MAX_LOGPROBS = 1 << 17
"""The cache keeps at most this many logprobs, alternatives included, of about 120 bytes each."""

_Key = tuple[BlockHash, int]
"""The hash of the tokens before a block, and the number of alternatives."""
_Siblings = dict[tuple[int, ...], tuple[Logprobs, ...]]
"""The blocks that follow one prefix, the latest last. A block's logits score the tokens one
position later, so n + 1 tokens have n scores."""


class ScoreCache:
    """Remembers the scores of a scheduler's prompts, and forgets the least recently used first."""

    def __init__(self, *, is_enabled: bool) -> None:
        self._is_enabled = is_enabled
        self._siblings: OrderedDict[_Key, _Siblings] = OrderedDict()
        self._num_logprobs = 0

    def serves(self, sequence: Sequence) -> bool:
        """Whether a sequence has a prompt to score. A resumed one lacks its first scores."""
        request = sequence.request
        is_scored = bool(scored_tokens(request.task)) and request.sampling.logprobs is not None
        return self._is_enabled and is_scored and len(request.tokens) == 1

    def skip_known(self, sequence: Sequence) -> bool:
        """Append the tokens whose scores are known to a sequence that no stage holds. Returns
        whether there were any. The prompt's last token is left, so that a step ends the request."""
        if not (self.serves(sequence) and sequence.is_scoring_prompt):
            return False
        prompt = (*sequence.tokens, *sequence.tokens_to_score[:-1])
        length = len(sequence.tokens)
        for start in range(round_down_to_blocks(length - 1), len(prompt), BLOCK_TOKENS):
            scores = self._find(_key(sequence, start), prompt[start : start + BLOCK_TOKENS + 1])
            new = scores[len(sequence.block_scores) :]
            sequence.tokens += prompt[len(sequence.tokens) : len(sequence.tokens) + len(new)]
            sequence.reused_scores += new
            if len(scores) < BLOCK_TOKENS:
                sequence.block_scores += new
                break
            sequence.block_scores = ()
        return len(sequence.tokens) > length

    def _find(self, key: _Key, tokens: tuple[int, ...]) -> tuple[Logprobs, ...]:
        """Return the scores of the longest known beginning of a block."""
        siblings = self._siblings.get(key)
        if not siblings:
            return ()
        self._siblings.move_to_end(key)
        best = max(siblings, key=lambda known: count_common(known, tokens))
        siblings[best] = siblings.pop(best)
        return siblings[best][: max(count_common(best, tokens) - 1, 0)]

    def complete(self, sequence: Sequence, result: Generated) -> Generated:
        """Keep the scores of a step's `result`, and put those that were skipped in front of it."""
        if not self.serves(sequence):
            return result
        num_earlier = len(sequence.tokens) - 1 - len(result.tokens)
        num_left = len(scored_tokens(sequence.request.task)) - num_earlier
        if num_left <= 0:
            return result
        scores = sequence.block_scores + result.logprobs[:num_left]
        first = round_down_to_blocks(num_earlier)
        for offset in range(0, len(scores), BLOCK_TOKENS):
            self._add(sequence, first + offset, scores[offset : offset + BLOCK_TOKENS])
        sequence.block_scores = scores[round_down_to_blocks(len(scores)) :]
        reused = sequence.reused_scores
        sequence.reused_scores = []
        tokens = sequence.tokens[1 + num_earlier - len(reused) :]
        return replace(result, tokens=tuple(tokens), logprobs=(*reused, *result.logprobs))

    def _add(self, sequence: Sequence, start: int, scores: tuple[Logprobs, ...]) -> None:
        key = _key(sequence, start)
        tokens = tuple(sequence.tokens[start : start + len(scores) + 1])
        earlier = self._pop(key)
        # A block replaces those that it extends.
        kept = [item for item in earlier.items() if item[0] != tokens[: len(item[0])]]
        self._siblings[key] = dict([*kept, (tokens, scores)][-MAX_SIBLINGS:])
        self._num_logprobs += _count_logprobs(key, self._siblings[key])
        while self._num_logprobs > MAX_LOGPROBS:
            self._pop(next(iter(self._siblings)))

    def _pop(self, key: _Key) -> _Siblings:
        siblings = self._siblings.pop(key, {})
        self._num_logprobs -= _count_logprobs(key, siblings)
        return siblings


def _key(sequence: Sequence, start: int) -> _Key:
    return sequence.hash_up_to(start), sequence.request.sampling.logprobs or 0


def _count_logprobs(key: _Key, siblings: _Siblings) -> int:
    _, num_alternatives = key
    return (1 + num_alternatives) * sum(map(len, siblings.values()))
