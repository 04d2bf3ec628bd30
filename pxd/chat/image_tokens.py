"""Expands the images in a prompt's text, and finds their spans among its tokens."""

import zlib
from collections.abc import Callable, Sequence
from typing import Annotated

import msgspec

from pxd.chat.image_marks import MARK, number_of
from pxd.models.errors import ModelError
from pxd.wire import Count, ImageDigest, ImageSpan, TokenId

_Token = Annotated[str, msgspec.Meta(min_length=1, max_length=100)]


class ImageLayout(msgspec.Struct, frozen=True, kw_only=True):
    """What a model's processor writes for one image. It is small, so that many can be kept."""

    placeholder: _Token
    """What the chat template writes for an image."""
    expansion: Annotated[bytes, msgspec.Meta(max_length=8192)]
    """The text that replaces it, compressed with zlib. It is not kept as tokens, because its ends
    may merge with the text around it."""
    token: TokenId
    token_text: _Token
    """The token that the vision encoder's embeddings replace."""
    count: Count
    rows: Count
    columns: Count
    bidirectional: bool
    """These four are those of its `ImageSpan`."""


PromptImages = Sequence[tuple[ImageDigest, ImageLayout]]
"""The images of a chat, in order."""


def expand_images(
    text: str, images: PromptImages, encode: Callable[[str], list[int]]
) -> tuple[list[int], tuple[ImageSpan, ...]]:
    """The tokens and spans of a `text` with one mark for each image. Raises `ModelError`."""
    pieces = MARK.split(text)
    order = [number_of(mark) for mark in pieces[1::2]]
    if sorted(order) != list(range(len(images))):
        raise ModelError("the arguments of a tool call contain an unpaired surrogate")
    pieces[1::2] = (zlib.decompress(images[number][1].expansion).decode() for number in order)
    tokens, any_layout = encode("".join(pieces)), images[0][1]
    places = [at for at, token in enumerate(tokens) if token == any_layout.token]
    # The texts between the images may have the same token.
    counts = [piece.count(any_layout.token_text) for piece in pieces]
    if sum(counts) != len(places):
        raise _mismatch()
    spans, seen = [], 0
    for number, before, own in zip(order, counts[::2], counts[1::2], strict=False):
        digest, layout = images[number]
        start, seen = places[seen + before], seen + before + own
        if places[seen - 1] + 1 - start != layout.count:
            raise _mismatch()
        grid = layout.rows, layout.columns
        spans.append(ImageSpan(start, layout.count, digest, *grid, layout.bidirectional))
    return tokens, tuple(spans)


def _mismatch() -> ModelError:
    return ModelError(
        "the model's tokenizer lacks the tokens that its processor writes for images; fetch "
        "tokenizer.json and tokenizer_config.json again"
    )
