"""Expands the images in a prompt's text, and finds their spans among its tokens.

In the rendered prompt, each image is one character, its *mark*. The mark is replaced with the
image's *expansion*: many image tokens, perhaps with separators. After tokenizing, the image's
*span* reaches from its first image token to its last.
"""

import zlib
from collections.abc import Callable, Sequence
from typing import Annotated, NamedTuple

import msgspec

from pxd.bounds import Count, TokenId
from pxd.chat.images.image_marks import IMAGE_MARK, get_image_index
from pxd.models.errors import ModelError
from pxd.wire import ImageDigest, ImageSpan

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


class _Segment(NamedTuple):
    """One image of a prompt, with the text since the previous image."""

    text_before: str
    expansion: str
    digest: ImageDigest
    layout: ImageLayout


def expand_images(
    text: str, images: PromptImages, encode: Callable[[str], list[int]]
) -> tuple[list[int], tuple[ImageSpan, ...]]:
    """Replace each mark in `text` with its image's expansion, and return the tokens and spans.

    Raises:
        ModelError: `text` lacks exactly one mark per image, or the tokens do not fit the layouts.
    """
    pieces = IMAGE_MARK.split(text)  # [text, mark, text, mark, ..., text]
    *texts_before, last_text = pieces[::2]
    image_indices = [get_image_index(mark) for mark in pieces[1::2]]
    if sorted(image_indices) != list(range(len(images))):
        # Marks are lone surrogates. A JSON escape in a call's arguments can produce a stray one.
        raise ModelError("the arguments of a tool call contain an unpaired surrogate")
    segments = []
    for text_before, image_index in zip(texts_before, image_indices, strict=True):
        digest, layout = images[image_index]
        expansion = zlib.decompress(layout.expansion).decode()
        segments.append(_Segment(text_before, expansion, digest, layout))
    prompt = "".join(segment.text_before + segment.expansion for segment in segments) + last_text
    tokens = encode(prompt)
    return tokens, _locate_spans(tokens, segments, last_text)


def _locate_spans(
    tokens: list[int], segments: list[_Segment], last_text: str
) -> tuple[ImageSpan, ...]:
    """Find each image in `tokens` by counting image tokens, including any that a user has typed."""
    # All layouts have the same image token.
    image_token_id = segments[0].layout.token
    image_token = segments[0].layout.token_text
    positions = [index for index, token in enumerate(tokens) if token == image_token_id]
    num_expected = last_text.count(image_token)
    for segment in segments:
        num_expected += segment.text_before.count(image_token)
        num_expected += segment.expansion.count(image_token)
    if len(positions) != num_expected:
        raise _tokenizer_mismatch_error()

    spans = []
    num_seen = 0
    for segment in segments:
        layout = segment.layout
        num_seen += segment.text_before.count(image_token)
        start = positions[num_seen]
        num_seen += segment.expansion.count(image_token)
        end = positions[num_seen - 1] + 1
        if end - start != layout.count:
            raise _tokenizer_mismatch_error()
        spans.append(
            ImageSpan(
                start,
                layout.count,
                segment.digest,
                layout.rows,
                layout.columns,
                layout.bidirectional,
            )
        )
    return tuple(spans)


def _tokenizer_mismatch_error() -> ModelError:
    return ModelError(
        "the model's tokenizer lacks the tokens that its processor writes for images; fetch "
        "tokenizer.json and tokenizer_config.json again"
    )
