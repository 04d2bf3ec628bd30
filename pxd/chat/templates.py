"""Renders chats with a model's chat template, and checks that nothing in them is lost.

Most templates are written in Jinja. mlx-lm has some in Python, for models without their own.
"""

import hashlib
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from importlib.util import find_spec, module_from_spec, spec_from_file_location
from itertools import product
from pathlib import Path
from typing import Any

from pxd.chat.conversation import Message, Tool, ToolCall
from pxd.chat.image_marks import MARK, as_parts, render_images
from pxd.chat.message_forms import (
    SYSTEM,
    as_function,
    calls_apart,
    calls_as_text,
    canonical,
    images_by_user,
    taking_turns,
    with_tools,
)
from pxd.models.errors import ModelError

Render = Callable[..., str]
"""Takes messages, `add_generation_prompt`, perhaps `tools`, and options; may raise anything."""

_TRIED = (("user",), ("system", "user"), ("assistant", "user"), ("user", "assistant", "user"))


class ChatTemplate:
    """One model's template.

    Some templates print a text only if it comes as a list of parts, as in models that see images.
    Some never print system messages, tools, or their calls. Neither raises an error.
    """

    placeholder = ""
    """What it writes for an image. Set this before writing a chat with `image_marks`."""

    def __init__(self, render: Render, *, names_developers: bool = False) -> None:
        """Tests `render` with short chats. If it does not support developer messages, they become
        system messages; `names_developers` says that it might support them."""
        self._render = render
        self._developer = "developer" if names_developers else "system"
        self._in_parts: frozenset[str] = frozenset()
        self._calls_as_text = self._short_names = False
        for roles in _TRIED:
            chat = _sentinel_chat(roles)
            if not self._prints(chat):
                self._try_parts(chat)
        if not self._prints(_sentinel_chat(("developer", "user"))):
            self._developer = "system"
        self._takes_system = self._prints(_sentinel_chat(("system", "user")))
        # Without a system message, and with one.
        self._takes_tools = tuple(
            self._prints(_sentinel_chat(roles), _TOOLS) for roles in (("user",), ("system", "user"))
        )
        self._try_calls()

    def _try_parts(self, chat: Sequence[Message]) -> None:
        """Pass texts as parts only for roles whose plain strings are not printed."""
        before = self._in_parts
        for role in dict.fromkeys(message.role for message in chat):
            self._in_parts = before | {role}
            if self._prints(chat):
                return
        self._in_parts = before

    def _try_calls(self) -> None:
        """Find out whether the template wants a call's arguments as text, and short names."""
        call = ToolCall(
            "functions.any:0", _sentinel(0, "name"), json.dumps({_sentinel(0, "key"): "x"})
        )
        result = Message("tool", _sentinel(2), tool_call_id=call.id)
        chat = [*_sentinel_chat(("user",)), Message("assistant", "", "", (call,)), result]
        for as_text, short in product((False, True), repeat=2):
            self._calls_as_text, self._short_names = as_text, short
            if self._prints(chat):
                return
        self._calls_as_text = self._short_names = False

    def _prints(self, chat: Sequence[Message], tools: Sequence[Tool] = ()) -> bool:
        try:
            text = self._write(chat, {}, tools)
        except Exception:  # noqa: BLE001 - templates refuse by any exception
            return False
        parts = [part for message in chat for part in _parts(message)]
        return all(part in text for part in (*parts, *(tool.name for tool in tools)))

    def write(
        self, messages: Sequence[Message], options: Mapping[str, Any], tools: Sequence[Tool] = ()
    ) -> str:
        """Render the prompt, up to where the assistant's response begins.

        If the template refuses the chat or leaves out a part of it, try it in other forms. Raises
        `ModelError` if all lack what a message says, and whatever `render` raises.
        """
        refusal: Exception | None = None
        for chat, left in self._offers(canonical(messages), tools):
            for form in self._forms(chat):
                try:
                    return self._write_all(form, options, left)
                except Exception as error:  # noqa: BLE001 - templates refuse by any exception
                    refusal = refusal or error
        assert refusal is not None
        raise refusal

    def _offers(
        self, chat: list[Message], tools: Sequence[Tool]
    ) -> Iterator[tuple[list[Message], Sequence[Tool]]]:
        """The chat with what it takes for the tools to be in the prompt, and the tools that the
        template is to print itself."""
        has_system = chat[0].role in SYSTEM
        if not tools or self._takes_tools[has_system]:
            yield chat, tools
        elif self._takes_tools[True]:
            yield [Message("system", ""), *chat], tools
        if tools:
            # The calls are text then, too, or the model would see two ways to write them.
            yield calls_as_text(with_tools(chat, tools)), ()

    def _forms(self, chat: list[Message]) -> Iterator[list[Message]]:
        """The chat as it is, and in other forms, beginning with the most similar."""
        as_text = calls_as_text(chat)
        forms = [chat, calls_apart(chat), as_text]
        forms += [taking_turns(each, system=self._takes_system) for each in (chat, as_text)]
        if any(message.role != "user" and MARK.search(message.content) for message in chat):
            # Many templates drop or refuse these images.
            forms = [each for form in forms for each in _with_images_moved(form)]
        return (form for index, form in enumerate(forms) if form and form not in forms[:index])

    def _write_all(
        self, chat: Sequence[Message], options: Mapping[str, Any], tools: Sequence[Tool]
    ) -> str:
        text = self._write(chat, options, tools)
        sentinels = [_with_sentinels(index, message) for index, message in enumerate(chat)]
        try:
            # A prompt may contain a short text by chance, but a sentinel only if it was printed.
            printed = self._write(sentinels, options, tools)
        except Exception:  # noqa: BLE001 - a template may need texts of a certain form
            printed = "".join(part for message in sentinels for part in _parts(message))
        if _NUMBERED.findall(printed) != _NUMBERED.findall("".join(m.content for m in sentinels)):
            raise ModelError("the model's chat template leaves out images, or changes their order")
        at = 0
        for index, message in enumerate(chat):
            at = _find(message, text, at)
            if at < 0 or not all(part in printed for part in _parts(sentinels[index])):
                raise ModelError(
                    f"the model's chat template drops all or part of the {message.role} text in "
                    f"message {index + 1}; move it to another message"
                )
        return text

    def _write(
        self, chat: Sequence[Message], options: Mapping[str, Any], tools: Sequence[Tool]
    ) -> str:
        more = {**options, "tools": [as_function(tool) for tool in tools]} if tools else options
        names: dict[str, str] = {}
        written = []
        for message in chat:
            names.update((call.id, call.name) for call in message.calls)
            written.append(self._form(message, names))
        if marks := [mark for message in chat for mark in MARK.findall(message.content)]:
            return render_images(self._render, self.placeholder, marks, written, more)
        return self._render(written, add_generation_prompt=True, **more)

    def _form(self, message: Message, names: Mapping[str, str]) -> dict[str, Any]:
        """A message as templates expect it. `names` are those of the functions called so far."""
        role = self._developer if message.role == "developer" else message.role
        in_parts = role in self._in_parts or MARK.search(message.content)
        content = as_parts(message.content) if in_parts else message.content
        form: dict[str, Any] = {"role": role, "content": content}
        if message.reasoning:
            form["reasoning_content"] = message.reasoning
            if message.calls and not message.content:
                # What gpt-oss calls it, which refuses both together.
                form["thinking"] = message.reasoning
        if message.calls:
            form["tool_calls"] = [self._call(call) for call in message.calls]
        if message.role == "tool":
            form["tool_call_id"] = self._id(message.tool_call_id)
            form["name"] = names.get(message.tool_call_id, message.name)
        return form

    def _call(self, call: ToolCall) -> dict[str, Any]:
        arguments: Any = call.arguments
        if not self._calls_as_text:
            # If the model had written something else, it is to see that.
            with suppress(ValueError):
                arguments = json.loads(call.arguments or "{}")
        function = {"name": call.name, "arguments": arguments}
        return {"type": "function", "id": self._id(call.id), "function": function}

    def _id(self, name: str) -> str:
        """Mistral's templates refuse all names but those of nine letters and digits."""
        if not self._short_names:
            return name
        return hashlib.blake2b(name.encode(errors="replace"), digest_size=5).hexdigest()[:9]


def _with_images_moved(chat: list[Message]) -> list[list[Message]]:
    return [chat, *(images_by_user(chat, alternating=each) for each in (False, True))]


def _sentinel(index: int, kind: str = "word") -> str:
    return f"{kind}{index}{kind}"


_NUMBERED = re.compile(r"image\d+image")
_TOOLS = (
    Tool(_sentinel(0, "tool"), "x", {"type": "object", "properties": {"x": {"type": "string"}}}),
)


def _sentinel_chat(roles: Sequence[Any]) -> list[Message]:
    return [Message(role, _sentinel(index)) for index, role in enumerate(roles)]


def _with_sentinels(index: int, message: Message) -> Message:
    calls = tuple(
        ToolCall(
            call.id, _sentinel(index, f"name{number}of"), json.dumps({_sentinel(index, "key"): "x"})
        )
        for number, call in enumerate(message.calls)
    )
    content = _sentinel(index) if message.content.strip() else ""
    # All images look the same in a prompt, so only the texts before them show their order.
    marks = MARK.findall(message.content)
    content += "".join(_sentinel(ord(mark), "image") + mark for mark in marks)
    return Message(message.role, content, "", calls, message.tool_call_id)


def _parts(message: Message) -> list[str]:
    """What a message with sentinels has to leave in the prompt."""
    called = [part for call in message.calls for part in (call.name, *json.loads(call.arguments))]
    return [*MARK.split(message.content)[::2], *called]


def _find(message: Message, text: str, begin: int) -> int:
    """Where `text` has what a message says, searched from `begin` on first; -1 if nowhere."""
    if message.role == "assistant":
        # Templates correctly leave out its reasoning from earlier turns.
        return begin
    for said in MARK.split(message.content)[::2]:
        if (begin := _find_text(said.strip(), text, begin)) < 0:
            break
    return begin


def _find_text(said: str, text: str, begin: int) -> int:
    for written in (said, json.dumps(said, ensure_ascii=False)[1:-1]):
        at = text.find(written, begin)
        if at < 0:
            at = text.find(written)
        if at >= 0:
            return at
    return 0 if "".join(said.split()) in "".join(text.split()) else -1


_SPEAKERS = {"system": "", "user": "User: ", "assistant": "Assistant: "}
PLAIN_STOPS = ("\n\nUser:", "\nUser:")
"""Where a model goes on with the user's next words."""


def plain_template(messages: Sequence[Mapping[str, str]], **_: object) -> str:
    """Write a chat as people write a dialogue: for models that have never seen a template."""
    said = [_SPEAKERS[message["role"]] + message["content"] for message in messages]
    return "\n\n".join([*said, "Assistant:"])


def python_template(name: Any) -> Render | None:
    """mlx-lm's template for the `chat_template_type` of a tokenizer's configuration; None if unset.

    Runs only that one module: importing all of mlx-lm needs MLX, which a node that takes requests
    may lack. Raises `ModelError` for a name that mlx-lm does not know.
    """
    if name is None:
        return None
    package = find_spec("mlx_lm")
    if package is None or package.origin is None:
        raise ModelError(f"this model's chat template {name!r} comes with mlx-lm, which is missing")
    directory = Path(package.origin).parent / "chat_templates"
    known = {path.stem: path for path in directory.glob("[!_]*.py")}
    if not isinstance(name, str) or name not in known:
        raise ModelError(f"this model's chat template {name!r} is not one of mlx-lm's")
    spec = spec_from_file_location(f"mlx_lm.chat_templates.{name}", known[name])
    assert spec is not None
    assert spec.loader is not None
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    # Some modules only define how responses are built, and leave the template to the model.
    apply: Render | None = getattr(module, "apply_chat_template", None)
    if apply is None:
        return None

    def render(*args: Any, thinking: Any = None, reasoning_effort: Any = None, **more: Any) -> str:  # noqa: ARG001
        # Jinja ignores the variables of other templates, but a function does not.
        return apply(*args, **more)

    return render
