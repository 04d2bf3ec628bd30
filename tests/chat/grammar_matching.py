"""Checks whether a grammar accepts a text."""

from concurrent.futures import Future
from functools import cache
from typing import Any

from pxd.chat.tokenization.detokenizer import Vocabulary
from pxd.request_options import SamplingParams
from pxd.wire import NewRequest
from pxd.worker.sampling.structured_output import GrammarMask
from tests.serving.requests.http_harness import masks_for

END = "<|return|>"
CONTROL = [END, "<|channel|>", "<|message|>", "<|end|>", "<|start|>"]
WORDS = [*CONTROL, "<think>", "</think>", "<tool_call>", '{"', "</think>\n"]
PIECES = [*(bytes([byte]) for byte in range(256)), *(word.encode() for word in WORDS)]


def vocabulary(markers: Any = None) -> Vocabulary:
    control = tuple(range(256, 256 + len(CONTROL)))
    return Vocabulary(PIECES, markers=markers, eos=(256,), control=control)


@cache
def masks() -> Future[Any]:
    return masks_for(vocabulary())


def fits(grammar: bytes, text: str) -> bool:
    """Whether an answer can be `text` and end there, in the longest tokens and in single bytes."""
    ready = masks()
    found = set()
    for whole_words in (True, False):
        mask = GrammarMask(NewRequest(1, SamplingParams(grammar=grammar)), ready, len(PIECES) + 3)
        rest, possible = text.encode(), True
        while rest and possible:
            words = PIECES[256:] if whole_words else [word.encode() for word in CONTROL]
            piece = max(
                (word for word in words if rest.startswith(word)), key=len, default=rest[:1]
            )
            token, rest = PIECES.index(piece), rest[len(piece) :]
            possible = bool(mask.allowed()[token])
            mask.add(token)
        found.add(possible and bool(mask.allowed()[256]))
    [answer] = found
    return answer
