"""Converts messages to the dicts that a chat template expects, and detects which shape that is.

Templates disagree on details, such as whether content is a string or a list of parts. Given the
wrong shape, many print nothing instead of raising. The `detect_*` functions therefore render test
chats made of unique words (sentinels), and keep the settings under which all of them appear.
"""

import hashlib
import json
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import count, product
from typing import Any, Literal, NamedTuple

from pxd.chat import message_forms as forms
from pxd.chat.conversation import Message, Tool, ToolCall
from pxd.chat.images.image_marks import IMAGE_MARK, render_with_images, split_into_content_parts
from pxd.chat.prompt_checks import list_sentinels, make_sentinel, make_sentinel_chat

Render = Callable[..., str]
"""Takes messages, `add_generation_prompt`, perhaps `tools`, and options; may raise anything."""

_TEST_ROLES = (("user",), ("system", "user"), ("assistant", "user"), ("user", "assistant", "user"))
THINKING_ON = {"enable_thinking": True, "thinking": True}
_PARAMETERS = {"properties": {"x": {"type": "string", "description": "x"}}, "required": ["x"]}
PROBE_TOOLS = (Tool(make_sentinel(0, "tool"), "x", _PARAMETERS),)


class _CallStyle(NamedTuple):
    """The form in which a template wants the calls in a chat."""

    ids: Literal["any", "nine characters", "function and number"] = "any"
    has_null_content: bool = False  # A message with only calls has None as content, and not "".
    has_text_arguments: bool = False  # Arguments are a JSON string, and not a dict.


@dataclass(frozen=True)
class TemplateRenderer:
    """A template function, and the shape in which it takes messages."""

    apply_template: Render
    developer_role: str
    """The role under which developer messages are passed: "developer" or "system"."""
    call_style: _CallStyle
    roles_needing_parts: frozenset[str] = frozenset()
    """The roles whose content must be passed as [{"type": "text", "text": …}]."""
    needs_reasoning_field: bool = False
    """Whether every assistant message must have a reasoning field, even an empty one."""

    def try_render(
        self, chat: Sequence[Message], options: Mapping[str, Any], tools: Sequence[Tool]
    ) -> str:
        """Like `render`, but treat an exception as if the template had printed nothing."""
        try:
            return self.render(chat, options, tools)
        except Exception:  # noqa: BLE001 - templates refuse by any exception
            return ""

    def prints_all(self, chat: Sequence[Message], tools: Sequence[Tool] = ()) -> bool:
        """Whether the template prints all sentinels of `chat`, and the names of all `tools`."""
        prompt = self.try_render(chat, {}, tools)
        expected = [word for message in chat for word in list_sentinels(message)]
        expected += [tool.name for tool in tools]
        return all(word in prompt for word in expected)

    def render(
        self,
        chat: Sequence[Message],
        options: Mapping[str, Any],
        tools: Sequence[Tool],
        image_placeholder: str = "",
    ) -> str:
        """Convert a chat to the dicts that templates take, and render it without any checks."""
        tool_dicts = [forms.to_openai_tool(tool) for tool in tools]
        variables = {**options, "tools": tool_dicts} if tools else options
        calls: dict[str, dict[str, Any]] = {}
        numbers = count()
        message_dicts = []
        for message in chat:
            message_dict = self._convert_message(message, calls)
            for call in message.calls:
                calls[call.id] = self._convert_call(call, next(numbers))
                message_dict.setdefault("tool_calls", []).append(calls[call.id])
            message_dicts.append(message_dict)
        if marks := [mark for message in chat for mark in IMAGE_MARK.findall(message.content)]:
            return render_with_images(
                self.apply_template, image_placeholder, marks, message_dicts, variables
            )
        return self.apply_template(message_dicts, **{"add_generation_prompt": True, **variables})

    def _convert_message(
        self, message: Message, calls: Mapping[str, dict[str, Any]]
    ) -> dict[str, Any]:
        """Return a message as templates expect it, without its calls. `calls` are earlier ones."""
        role = self.developer_role if message.role == "developer" else message.role
        in_parts = role in self.roles_needing_parts or IMAGE_MARK.search(message.content)
        content = split_into_content_parts(message.content) if in_parts else message.content
        fields: dict[str, Any] = {"role": role, "content": content}
        if message.reasoning or (self.needs_reasoning_field and role == "assistant"):
            fields["reasoning_content"] = fields["reasoning"] = message.reasoning
            if not (message.calls and message.content):
                # This is gpt-oss's field. It refuses thinking, content and calls in one message.
                fields["thinking"] = message.reasoning
        if message.calls and not message.content and self.call_style.has_null_content:
            fields["content"] = None
        if message.role == "tool":
            call = calls.get(message.tool_call_id)
            fields["tool_call_id"] = call["id"] if call else self._adapt_id(message.tool_call_id)
            fields["name"] = call["function"]["name"] if call else message.name
        return fields

    def _convert_call(self, call: ToolCall, number: int) -> dict[str, Any]:
        arguments: Any = call.arguments
        if not self.call_style.has_text_arguments:
            with suppress(ValueError):
                arguments = json.loads(call.arguments or "{}")
            if not isinstance(arguments, dict):
                # Many templates take only an object. The model still sees what it wrote.
                arguments = {"arguments": call.arguments}
        function = {"name": call.name, "arguments": arguments}
        call_id = self._adapt_id(call.id)
        if self.call_style.ids == "function and number":
            # Kimi's templates print only the id, and expect the name in it.
            call_id = f"functions.{call.name}:{number}"
        return {"type": "function", "id": call_id, "function": function}

    def _adapt_id(self, call_id: str) -> str:
        """Hash an id to nine letters and digits if the template demands that, as Mistral's do."""
        if self.call_style.ids != "nine characters" or re.fullmatch("[A-Za-z0-9]{9}", call_id):
            return call_id
        return hashlib.blake2b(call_id.encode(errors="replace"), digest_size=5).hexdigest()[:9]


def detect_message_format(apply_template: Render, source: str) -> TemplateRenderer:
    """Return a renderer with the settings that a template needs for chats without tool calls."""
    developer_role = "developer" if "developer" in source else "system"
    renderer = TemplateRenderer(apply_template, developer_role, _CallStyle())
    if not _prints_assistant_turn(renderer):
        renderer = replace(renderer, needs_reasoning_field=True)
    for roles in _TEST_ROLES:
        chat = make_sentinel_chat(roles)
        if not renderer.prints_all(chat):
            renderer = _try_content_parts(renderer, chat)
    if not renderer.prints_all(make_sentinel_chat(("developer", "user"))):
        renderer = replace(renderer, developer_role="system")
    return renderer


def _prints_assistant_turn(renderer: TemplateRenderer) -> bool:
    [question] = make_sentinel_chat(("user",))
    options = THINKING_ON | {"add_generation_prompt": False}
    prompt = renderer.try_render([question, Message("assistant", "x")], options, ())
    _, _, after_question = prompt.partition(question.content)
    return bool(after_question)


def _try_content_parts(renderer: TemplateRenderer, chat: Sequence[Message]) -> TemplateRenderer:
    """Pass one more role's content as parts, if that makes the template print all of `chat`."""
    for role in dict.fromkeys(message.role for message in chat):
        candidate = replace(renderer, roles_needing_parts=renderer.roles_needing_parts | {role})
        if candidate.prints_all(chat):
            return candidate
    return renderer


class _StylePenalty(NamedTuple):
    """Ranks the call styles that work. The lowest wins, and earlier fields matter more."""

    prints_python_dict: bool  # The template expected a JSON string, and was given a dict.
    has_text_arguments: bool
    prompt_length: int  # The shortest prompt has neither "None" nor tags around an empty text.


def detect_call_style(renderer: TemplateRenderer, tools: Sequence[Tool]) -> TemplateRenderer:
    """Return `renderer` with the call style that prints a sample tool call best, if any does."""
    arguments = {make_sentinel(0, "key"): "x"}
    call = ToolCall("functions.any:0", make_sentinel(0, "name"), json.dumps(arguments))
    call_message = Message("assistant", "", calls=(call,))
    result = Message("tool", make_sentinel(2), tool_call_id=call.id)
    chat = [*make_sentinel_chat(("user",)), call_message, result]

    penalties: dict[_CallStyle, _StylePenalty] = {}
    for ids in ("any", "nine characters", "function and number"):
        for has_null_content, has_text_arguments in product((False, True), repeat=2):
            style = _CallStyle(ids, has_null_content, has_text_arguments)
            prompt = replace(renderer, call_style=style).try_render(chat, {}, tools)
            if all(word in prompt for word in list_sentinels(call_message)):
                penalties[style] = _StylePenalty(
                    prints_python_dict=str(arguments) in prompt,
                    has_text_arguments=has_text_arguments,
                    prompt_length=len("".join(prompt.split())),
                )
        if penalties:
            best_style = min(penalties, key=lambda style: penalties[style])
            return replace(renderer, call_style=best_style)
    return renderer


def detect_workarounds(renderer: TemplateRenderer, tools: Sequence[Tool]) -> list[forms.Workaround]:
    """Return the workarounds that a template needs, in the order in which to apply them."""
    with_notes = make_sentinel_chat(("user", "system", "assistant", "developer", "user"))
    question, _, answer, _, follow_up = with_notes
    calls = tuple(ToolCall(f"call0000{i}", make_sentinel(i, "name"), "{}") for i in range(2))
    results = [Message("tool", f"result of {call.id}", tool_call_id=call.id) for call in calls]
    loop = [question, Message("assistant", "", calls=calls[:1]), results[0]]
    split_parallel = partial(forms.split_calls, only_if=lambda message: len(message.calls) > 1)
    split_text = partial(forms.split_calls, only_if=lambda message: bool(message.content.strip()))
    test_chats: dict[forms.Workaround, forms.Chat] = {
        forms.drop_empty_answers: [question, Message("assistant", ""), follow_up],
        forms.convert_late_results: [*loop, answer, results[1]],
        split_parallel: [question, Message("assistant", "", calls=calls), *results],
        split_text: [question, Message("assistant", answer.content, calls=calls[:1]), results[0]],
        forms.close_tool_loops: [*loop, follow_up],
    }
    workarounds = [
        workaround
        for workaround, chat in test_chats.items()
        if not renderer.prints_all(chat, tools) and renderer.prints_all(workaround(chat), tools)
    ]
    # Some templates print late system messages at the top, which shifts the question.
    offset = renderer.try_render([question], {}, tools).find(question.content)
    is_shifted = renderer.try_render(with_notes, {}, tools).find(question.content) != offset
    if is_shifted or not renderer.prints_all(with_notes, tools):
        workarounds.insert(0, forms.convert_late_system_messages)
    return workarounds
