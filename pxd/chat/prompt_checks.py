"""Detects when a chat template has silently dropped part of a chat.

Searching the prompt for each message is not enough: a short text such as "ok" may be there by
chance. So the chat is rendered a second time, with sentinels in place of its texts. A sentinel is a
unique word such as "word3word", which appears in the prompt only if the template has printed it.
"""

import json
import re
from collections.abc import Callable, Sequence
from typing import Any

from pxd.chat.conversation import Message, ToolCall
from pxd.chat.images.image_marks import IMAGE_MARK
from pxd.chat.plain_text import any_of
from pxd.models.errors import ModelError

_IMAGE_SENTINEL = re.compile(r"image\d+image")
_JINJA_REPLACE_CALL = re.compile(r"""replace\(\s*["']([^"'\\]{3,64})["']""")
"""Finds the texts that a template removes or rewords on purpose, such as `/no_think`."""


def compile_removed_texts(template_source: str) -> re.Pattern[str]:
    """Compile a pattern for the texts that a template removes from messages on purpose."""
    return re.compile(any_of(set(_JINJA_REPLACE_CALL.findall(template_source))))


def check_prompt_is_complete(
    chat: Sequence[Message],
    prompt: str,
    render: Callable[[Sequence[Message]], str],
    removed_on_purpose: re.Pattern[str],
) -> None:
    """Raise `ModelError` if `prompt`, the result of `render(chat)`, lacks any text or image."""
    sentinel_chat = [_replace_with_sentinels(index, message) for index, message in enumerate(chat)]
    try:
        sentinel_prompt = render(sentinel_chat)
    except Exception:  # noqa: BLE001 - a template may need texts of a certain form
        # Let the checks of sentinels pass, and rely on the search for the real texts.
        sentinel_prompt = "".join(
            word for message in sentinel_chat for word in list_sentinels(message)
        )

    expected_images = _IMAGE_SENTINEL.findall("".join(message.content for message in sentinel_chat))
    if _IMAGE_SENTINEL.findall(sentinel_prompt) != expected_images:
        raise ModelError("the model's chat template leaves out images, or changes their order")

    search_from = 0
    for index, message in enumerate(chat):
        offset = _find_message(message, prompt, search_from, removed_on_purpose)
        sentinels = list_sentinels(sentinel_chat[index])
        if offset is None or not all(word in sentinel_prompt for word in sentinels):
            raise ModelError(
                f"the model's chat template drops all or part of the {message.role} text in "
                f"message {index + 1}; move it to another message"
            )
        search_from = offset


def make_sentinel(index: int, kind: str = "word") -> str:
    return f"{kind}{index}{kind}"


def make_sentinel_chat(roles: Sequence[Any]) -> list[Message]:
    return [Message(role, make_sentinel(index)) for index, role in enumerate(roles)]


def _replace_with_sentinels(index: int, message: Message) -> Message:
    """Return message number `index` with sentinels in place of its texts and calls."""
    calls = tuple(
        ToolCall(
            call.id,
            make_sentinel(index, f"name{number}of"),
            json.dumps({make_sentinel(index, "key"): "x"}),
        )
        for number, call in enumerate(message.calls)
    )
    content = make_sentinel(index) if message.content.strip() else ""
    # All images look the same in a prompt, so only the texts before them show their order.
    marks = IMAGE_MARK.findall(message.content)
    content += "".join(make_sentinel(ord(mark), "image") + mark for mark in marks)
    return Message(message.role, content, "", calls, message.tool_call_id)


def list_sentinels(message: Message) -> list[str]:
    """Return the texts that a message of sentinels must leave in the prompt."""
    sentinels = _split_around_images(message.content)
    for call in message.calls:
        sentinels.append(call.name)
        sentinels.extend(json.loads(call.arguments).keys())
    return sentinels


def _split_around_images(content: str) -> list[str]:
    return IMAGE_MARK.split(content)[::2]  # The odd items are the images.


def _find_message(
    message: Message, prompt: str, start: int, removed_on_purpose: re.Pattern[str]
) -> int | None:
    """Return where to search for the next message, or None if this one is not in `prompt`."""
    if message.role == "assistant":
        # Not checked, because templates rightly strip the reasoning from earlier turns.
        return start
    for text in _split_around_images(message.content):
        for fragment in removed_on_purpose.split(text):
            offset = _find_text(fragment.strip(), prompt, start)
            if offset is None:
                return None
            start = offset
    return start


def _find_text(text: str, prompt: str, start: int) -> int | None:
    """Find `text`, preferably from `start` on. Allow for JSON escapes and changed white space."""
    json_escaped = json.dumps(text, ensure_ascii=False)[1:-1]
    for spelling in (text, json_escaped):
        offset = prompt.find(spelling, start)
        if offset < 0:
            offset = prompt.find(spelling)
        if offset >= 0:
            return offset
    if "".join(text.split()) in "".join(prompt.split()):
        return 0  # The offset is unknown, so the next search starts over.
    return None
