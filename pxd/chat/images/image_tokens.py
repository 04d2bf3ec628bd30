"""Expands the images in a prompt's text, and finds their spans among its tokens.

In the rendered prompt, each image is one character, its *mark*. The mark is replaced with the
image's *expansion*: many image tokens, perhaps with separators. After tokenizing, the image's
*span* reaches from its first image token to its last.
"""

import zlib
from collections.abc import Callable, Sequence
from typing import Annotated

import msgspec

from pxd.chat.images.image_marks import MARK, number_of
from pxd.models.errors import ModelError
from pxd.wire import Count, ImageDigest, ImageSpan, TokenId

_Token = Annotated[str, msgspec.Meta(min_length=1, max_length=100)]


class ImageLayout(msgspec.Struct, frozen=True, kw_only=True):
    """What a model's processor writes for one image. It is small, so that many can be kept."""

    placeholder: _Token
    """What the chat template writes for an image."""
    expansion: Annotated[bytes, msgspec.Meta(max_length=8192)]
    """The text that replaces the placeholder, compressed with zlib. It is not kept as tokens,
    because its ends may merge with the text around it."""
    token: TokenId
    token_text: _Token
    """The token that the vision encoder's embeddings replace."""
    # These four fields are copied to the image's `ImageSpan`.
    count: Count
    rows: Count
    columns: Count
    bidirectional: bool


PromptImages = Sequence[tuple[ImageDigest, ImageLayout]]
"""The images of a chat, in order."""


def expand_images(
    text: str, images: PromptImages, encode: Callable[[str], list[int]]
) -> tuple[list[int], tuple[ImageSpan, ...]]:
    """Replace each mark in `text` with its image's expansion, and return the tokens and spans.

    Raises:
        ModelError: `text` lacks exactly one mark per image, or the tokens do not fit the layouts.
    """
    # Even pieces are text, and odd pieces are images.
    pieces = MARK.split(text)
    order = [number_of(mark) for mark in pieces[1::2]]
    if sorted(order) != list(range(len(images))):
        # Marks are lone surrogates. A JSON escape in a call's arguments can produce a stray one.
        raise ModelError("the arguments of a tool call contain an unpaired surrogate")
    layouts = [layout for _, layout in images]
    pieces[1::2] = (zlib.decompress(layouts[number].expansion).decode() for number in order)
    tokens = encode("".join(pieces))
    first_layout = layouts[0]  # All layouts have the same image token.
    positions = [index for index, token in enumerate(tokens) if token == first_layout.token]
    # The texts between the images may have that token too.
    counts = [piece.count(first_layout.token_text) for piece in pieces]
    if sum(counts) != len(positions):
        raise _mismatch()
    spans = []
    # Go through `positions`: skip those of the text before an image, then take the image's.
    num_seen = 0
    for number, num_in_text, num_in_image in zip(order, counts[::2], counts[1::2], strict=False):
        digest, layout = images[number]
        start = positions[num_seen + num_in_text]
        num_seen += num_in_text + num_in_image
        end = positions[num_seen - 1] + 1
        if end - start != layout.count:
            raise _mismatch()
        spans.append(
            ImageSpan(
                start, layout.count, digest, layout.rows, layout.columns, layout.bidirectional
            )
        )
    return tokens, tuple(spans)


def _mismatch() -> ModelError:
    return ModelError(
        "the model's tokenizer lacks the tokens that its processor writes for images; fetch "
        "tokenizer.json and tokenizer_config.json again"
    )
