"""Decides what becomes of an image that cannot reach the model: a note or an error.

Clients send the whole conversation again in each turn, so an error for an old image would end it
for good. Only what a person has just sent is refused. For all else the model reads a note.

An image is identified by its `field`, the path to it in the request's JSON. Its `offset` is the
character offset in its message's text at which it appears.
"""

from collections.abc import Mapping

from msgspec.structs import replace

from pxd.chat.conversation import Message, MessageImage
from pxd.serving.requests.generation import InvalidRequest
from pxd.units import cdiv
from pxd.wire import MAX_IMAGES

Chat = tuple[Message, ...]

OMITTED_AT_ONCE = 32
"""The oldest images go in groups, since each change of an old message misses the prefix cache."""


def list_images(chat: Chat) -> list[MessageImage]:
    return [image for message in chat for image in message.images]


def list_new_images(chat: Chat) -> list[MessageImage]:
    """Return the images that a person has just sent.

    These are the images of the last user message, unless the model has gone on to call tools, and
    those of the system prompt in the first turn. A user message right after a tool's result is not
    a person's: agents put the tool's images there, as Chat Completions has no other place for them.
    """
    new_messages: list[Message] = []
    is_first_turn = not any(message.role == "assistant" for message in chat)
    if is_first_turn:
        new_messages += [message for message in chat if message.role in ("system", "developer")]
    user_indices = [index for index, message in enumerate(chat) if message.role == "user"]
    if user_indices:
        last_user = user_indices[-1]
        # Begin one message earlier, to see a tool's result just before the user message.
        tail = chat[max(0, last_user - 1) :]
        if not any(message.role == "tool" for message in tail):
            new_messages.append(chat[last_user])
    return list_images(tuple(new_messages))


def omit_images(chat: Chat, reasons: Mapping[str, str]) -> Chat:
    """Put a note in the place of each image for whose `field` there is a reason.

    Raises `InvalidRequest` if one of them is new.
    """
    for image in list_new_images(chat):
        if image.field in reasons:
            raise make_image_error(image, reasons[image.field])
    return tuple(
        _replace_images_with_notes(message, reasons) if message.images else message
        for message in chat
    )


def omit_all_images(chat: Chat, refusal: str) -> Chat:
    """Replace all images with notes. Raises `InvalidRequest` with `refusal` if an image is new."""
    if new := list_new_images(chat):
        raise make_image_error(new[0], refusal)
    return omit_images(
        chat, {image.field: "this model cannot see images" for image in list_images(chat)}
    )


def omit_oldest_images(chat: Chat) -> Chat:
    """Leave at most `MAX_IMAGES`. Raises `InvalidRequest` if more than that are new."""
    images = list_images(chat)
    new = {image.field for image in list_new_images(chat)}
    excess = len(images) - MAX_IMAGES
    if excess <= 0:
        return chat
    reason = f"a request can have at most {MAX_IMAGES} images"
    if len(new) > MAX_IMAGES:
        raise make_image_error(list_new_images(chat)[MAX_IMAGES], f"{reason}; send fewer")
    old = [image.field for image in images if image.field not in new]
    num_omitted = cdiv(excess, OMITTED_AT_ONCE) * OMITTED_AT_ONCE
    return omit_images(chat, dict.fromkeys(old[:num_omitted], reason))


def make_image_error(image: MessageImage, reason: str) -> InvalidRequest:
    return InvalidRequest(f"{image.field}: {reason}", image.field, "unsupported_content")


def _replace_images_with_notes(message: Message, reasons: Mapping[str, str]) -> Message:
    """Replace the images that have a reason with notes, each on a line of its own."""
    text = message.content
    pieces: list[str] = []
    kept: list[MessageImage] = []
    copied_until = 0  # The text before this offset is in `pieces`.
    shift = 0  # The length of the notes so far, by which later images shift.
    for image in message.images:
        if image.field not in reasons:
            kept.append(replace(image, offset=image.offset + shift))
            continue
        follows_text = image.offset > copied_until
        # A note at the very end of the text has no trailing line break.
        follows_final_note = bool(pieces) and image.offset == len(text)
        leading_break = "\n" if follows_text or follows_final_note else ""
        trailing_break = "\n" if image.offset < len(text) else ""
        note = f"{leading_break}[Attachment omitted: {reasons[image.field]}]{trailing_break}"
        pieces += [text[copied_until : image.offset], note]
        copied_until = image.offset
        shift += len(note)
    return replace(message, content="".join((*pieces, text[copied_until:])), images=tuple(kept))
