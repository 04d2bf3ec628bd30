"""Masks the tokens of constrained answers, with llguidance."""

from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import numpy as np
from llguidance import LLMatcher, LLTokenizer, TokenizerWrapper
from numpy.typing import NDArray

from pxd.engine.sampling import Sampler, Stuck
from pxd.models.chat import ChatTokenizer
from pxd.models.detokenizer import Vocabulary
from pxd.models.grammars import LIMITS
from pxd.wire import Opening


class Samplers:
    """Makes the samplers of the last stage of the model in `path`.

    The model's tokenizer is read at the first constrained request, by another thread, so that steps
    without such requests go on.
    """

    def __init__(self, path: Path, vocabulary: int) -> None:
        self._path, self._vocabulary = path, vocabulary
        self._table: Future[LLTokenizer] | None = None

    def open(self, opening: Opening) -> Sampler:
        mask = None
        if opening.sampling.grammar:
            if self._table is None:
                self._table = ThreadPoolExecutor(1).submit(
                    lambda: table_of(ChatTokenizer.load(self._path).vocabulary)
                )
            mask = GrammarMask(opening, self._table, self._vocabulary)
        return Sampler(opening.sampling, self._vocabulary, opening.history, mask)


class GrammarMask:
    """Implements `pxd.engine.sampling.Mask` for the request of `opening`."""

    def __init__(self, opening: Opening, table: "Future[LLTokenizer]", vocabulary: int) -> None:
        self._grammar = opening.sampling.grammar
        self._tokens = list(opening.history.answer) if opening.history else []
        self._table, self._vocabulary = table, vocabulary
        self._matcher: LLMatcher | None = None

    def allowed(self) -> NDArray[np.bool_]:
        if self._matcher is None:
            self._matcher = self._begin()
        self._matcher.consume_tokens(self._tokens)
        self._tokens.clear()
        bits = np.frombuffer(self._matcher.compute_bitmask(), np.uint8)
        if self._matcher.is_error():
            raise Stuck(self._matcher.get_error())
        # The model may have logits for more tokens than its tokenizer, or for fewer.
        allowed = np.unpackbits(bits, count=self._vocabulary, bitorder="little").view(np.bool_)
        if not allowed.any():
            raise Stuck("the model has none of the tokens that may follow")
        return allowed

    def add(self, token: int) -> None:
        self._tokens.append(token)

    def _begin(self) -> LLMatcher:
        try:
            table = self._table.result()
        except Exception as error:
            # Tokenizers from any maker are read there.
            raise Stuck(f"the model's tokenizer cannot be used: {error}") from error
        grammar = self._grammar.decode(errors="replace")
        return LLMatcher(table, grammar, log_level=0, limits=LIMITS)


class _Table(TokenizerWrapper):
    """A vocabulary in the form that `LLTokenizer` reads."""

    is_tokenizer_wrapper = True
    bos_token_id = None

    def __init__(self, vocabulary: Vocabulary) -> None:
        self.tokens = [piece or b"" for piece in vocabulary.pieces]
        self.eos_token_id = vocabulary.eos[0]
        self.special_token_ids = [*vocabulary.control, *vocabulary.eos]

    def __call__(self, text: str) -> list[int]:
        """Tokenizing is only needed to force tokens, which `pxd.models.grammars` switches off."""
        raise NotImplementedError


def table_of(vocabulary: Vocabulary) -> LLTokenizer:
    """Takes a second and 100 MiB for 150,000 tokens."""
    if not vocabulary.eos:
        raise ValueError("it has no token that ends an answer")
    return LLTokenizer(_Table(vocabulary), eos_token=list(vocabulary.eos))
