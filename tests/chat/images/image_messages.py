"""Sample images, and chat messages that contain them."""

from typing import Any

from pxd.chat.conversation import Message, MessageImage
from tests.support.vision_models import noise_png

ONE, TWO, THREE = (noise_png(*size) for size in ((56, 32), (24, 48), (9, 9)))


def said(role: Any, *parts: str | bytes, **more: Any) -> Message:
    content, images = "", []
    for part in parts:
        if isinstance(part, str):
            content += part
        else:
            images.append(MessageImage(part, len(content)))
    return Message(role, content, images=tuple(images), **more)
