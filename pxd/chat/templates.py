"""Renders chats with a model's chat template, and checks that nothing in them is lost.

Most templates are written in Jinja. mlx-lm has some in Python, for models without their own.
"""

import hashlib
import json
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from importlib.util import find_spec, module_from_spec, spec_from_file_location
from itertools import count, product
from pathlib import Path
from typing import Any, Literal, NamedTuple

from pxd.chat.conversation import Message, Tool, ToolCall
from pxd.chat.image_marks import MARK, as_parts, render_images
from pxd.chat.learn_format import FormatLearner
from pxd.chat.message_forms import (
    SYSTEM,
    as_function,
    calls_apart,
    calls_as_text,
    canonical,
    images_by_user,
    results_by_user,
    taking_turns,
    with_plain_schema,
    with_tools,
)
from pxd.chat.reasoning import ReasoningMarkers
from pxd.chat.template_options import TemplateOptions
from pxd.chat.tool_formats import GENERIC
from pxd.models.errors import ModelError

Render = Callable[..., str]
"""Takes messages, `add_generation_prompt`, perhaps `tools`, and options; may raise anything."""

_TRIED = (("user",), ("system", "user"), ("assistant", "user"), ("user", "assistant", "user"))
_THINKING = {"enable_thinking": True, "thinking": True}
_REPLACED = re.compile(r"""replace\(\s*["']([^"'\\]{3,64})["']""")
"""Finds the texts that a template removes or rewords on purpose, such as `/no_think`."""


class _CallStyle(NamedTuple):
    """The form in which a template wants the calls in a chat."""

    ids: Literal["any", "nine characters", "function and number"] = "any"
    has_null_content: bool = False
    has_text_arguments: bool = False


class ChatTemplate:
    """One model's template.

    Some templates print a text only if it comes as a list of parts, as in models that see images.
    Some never print system messages, tools, or their calls. Neither raises an error.
    """

    placeholder = ""
    """What it writes for an image. Set this before writing a chat with `image_marks`."""

    def __init__(
        self,
        render: Render,
        source: str = "",
        *,
        eos: Collection[str] = (),
        added_tokens: Collection[str] = (),
        markers: ReasoningMarkers | None = None,
    ) -> None:
        """Test `render` with short chats, and learn its `markers` and its `tool_format`.

        Args:
            source: The template's text, if it is written in Jinja.
            eos: The texts of the tokens that end an output.
            markers: Those of the model's reasoning, in case the template prints none.
        """
        self._render = render
        self._developer = "developer" if "developer" in source else "system"
        self._in_parts: frozenset[str] = frozenset()
        self._style = _CallStyle()
        replaced = sorted(set(_REPLACED.findall(source)), key=len, reverse=True)
        self._replaced = re.compile("|".join(map(re.escape, replaced)) or "(?!)")
        # A few templates refuse an assistant's message without this field.
        self._needs_reasoning = False
        self._needs_reasoning = not self._render_turn(Message("assistant", "x"))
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
        learner = FormatLearner(self._render_turn, eos, markers)
        self.markers = learner.markers
        self.tool_format = learner.tool_format(source, added_tokens)
        self._options = TemplateOptions(source, self._accepts)

    def _render_turn(
        self, message: Message | None, tools: Sequence[Tool] = (), **options: Any
    ) -> str:
        """See `RenderTurn`."""
        [question] = chat = _sentinel_chat(("user",))
        if message:
            chat.append(message)
        if tools and not self._takes_tools[False]:
            tools = tools if self._takes_tools[True] else ()
            chat = [Message("system", "x"), *chat] if tools else chat
        options |= _THINKING | {"add_generation_prompt": message is None}
        return self._try_write(chat, options, tools).partition(question.content)[2]

    def _accepts(self, options: dict[str, Any]) -> bool:
        """Whether the template takes these variables, and keeps its reasoning markers with them."""
        prompt = self._render_turn(None, **options)
        if self.markers and self._render_turn(None).rstrip().endswith(self.markers.begin):
            return self.markers.begin in prompt
        return bool(self._try_write(_sentinel_chat(("user",)), options | _THINKING, ()))

    def _try_parts(self, chat: Sequence[Message]) -> None:
        """Pass texts as parts only for roles whose plain strings are not printed."""
        before = self._in_parts
        for role in dict.fromkeys(message.role for message in chat):
            self._in_parts = before | {role}
            if self._prints(chat):
                return
        self._in_parts = before

    def _try_calls(self) -> None:
        """Find out in which form the template wants calls."""
        call = ToolCall(
            "functions.any:0", _sentinel(0, "name"), json.dumps({_sentinel(0, "key"): "x"})
        )
        result = Message("tool", _sentinel(2), tool_call_id=call.id)
        chat = [*_sentinel_chat(("user",)), Message("assistant", "", "", (call,)), result]
        tools = _TOOLS if self._takes_tools[False] else ()
        ranks: dict[_CallStyle, tuple[bool, bool, int]] = {}
        for ids in ("any", "nine characters", "function and number"):
            for has_null_content, has_text_arguments in product((False, True), repeat=2):
                self._style = _CallStyle(ids, has_null_content, has_text_arguments)
                text = self._try_write(chat, {}, tools)
                if all(part in text for part in _parts(chat[1])):
                    # A template that expects text prints a dict as Python does.
                    prints_dict = str(json.loads(call.arguments)) in text
                    # The shortest prompt has neither "None" nor markers around an empty text.
                    ranks[self._style] = (
                        prints_dict,
                        has_text_arguments,
                        len("".join(text.split())),
                    )
            if ranks:
                break
        self._style = min(ranks, key=ranks.__getitem__, default=_CallStyle())

    def _try_write(
        self, chat: Sequence[Message], options: Mapping[str, Any], tools: Sequence[Tool]
    ) -> str:
        """Render a chat; the result is empty if the template refuses."""
        try:
            return self._write(chat, options, tools)
        except Exception:  # noqa: BLE001 - templates refuse by any exception
            return ""

    def _prints(self, chat: Sequence[Message], tools: Sequence[Tool] = ()) -> bool:
        text = self._try_write(chat, {}, tools)
        parts = [part for message in chat for part in _parts(message)]
        return all(part in text for part in (*parts, *(tool.name for tool in tools)))

    def write(
        self, messages: Sequence[Message], options: Mapping[str, Any], tools: Sequence[Tool] = ()
    ) -> str:
        """Render the prompt, up to where the assistant's response begins.

        If the template refuses the chat or leaves out a part of it, try it in other forms. Raises
        `ModelError` if all lack what a message says, and whatever `render` raises.
        """
        if tools and self.tool_format.refusal:
            raise ModelError(
                f"this model does not support tools, because {self.tool_format.refusal}; "
                "choose a model with the capability `tools`"
            )
        options = self._options.resolve(options)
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
        if not tools:
            yield chat, ()
        elif self._takes_tools[has_system] or self._takes_tools[True]:
            if not self._takes_tools[has_system]:
                chat = [Message("system", ""), *chat]
            yield chat, tools
            yield chat, [with_plain_schema(tool) for tool in tools]
            if (
                self.tool_format.notation == "object"
                and self.tool_format.trigger == GENERIC.trigger
            ):
                # This is the template's own way to offer tools, in other words.
                yield with_tools(chat, tools, self.tool_format), ()
        else:
            yield with_tools(chat, tools, self.tool_format), ()

    def _forms(self, chat: list[Message]) -> Iterator[list[Message]]:
        """The chat as it is, and in other forms, beginning with the most similar."""
        in_turns = partial(taking_turns, system=self._takes_system)
        as_text = calls_as_text(chat, self.tool_format)
        forms = []
        if self.tool_format.origin == "template" or self.tool_format.refusal:
            forms = [chat, calls_apart(chat), in_turns(chat), calls_apart(in_turns(chat))]
        elif any(self._takes_tools):
            forms = [as_text, in_turns(as_text)]
        forms += [results_by_user(as_text), in_turns(results_by_user(as_text))]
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
            at = _find(message, text, at, self._replaced)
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
        calls: dict[str, dict[str, Any]] = {}
        numbers = count()
        written = []
        for message in chat:
            form = self._form(message, calls)
            for call in message.calls:
                calls[call.id] = self._call(call, next(numbers))
                form.setdefault("tool_calls", []).append(calls[call.id])
            written.append(form)
        if marks := [mark for message in chat for mark in MARK.findall(message.content)]:
            return render_images(self._render, self.placeholder, marks, written, more)
        return self._render(written, **{"add_generation_prompt": True, **more})

    def _form(self, message: Message, calls: Mapping[str, dict[str, Any]]) -> dict[str, Any]:
        """A message as templates expect it, without its calls. `calls` are the earlier ones."""
        role = self._developer if message.role == "developer" else message.role
        in_parts = role in self._in_parts or MARK.search(message.content)
        content = as_parts(message.content) if in_parts else message.content
        form: dict[str, Any] = {"role": role, "content": content}
        if message.reasoning or (self._needs_reasoning and role == "assistant"):
            form["reasoning_content"] = form["reasoning"] = message.reasoning
            if not (message.calls and message.content):
                # What gpt-oss calls it, which refuses all three together.
                form["thinking"] = message.reasoning
        if message.calls and not message.content and self._style.has_null_content:
            form["content"] = None
        if message.role == "tool":
            call = calls.get(message.tool_call_id)
            form["tool_call_id"] = call["id"] if call else self._id(message.tool_call_id)
            form["name"] = call["function"]["name"] if call else message.name
        return form

    def _call(self, call: ToolCall, number: int) -> dict[str, Any]:
        arguments: Any = call.arguments
        if not self._style.has_text_arguments:
            # If the model had written something else, it is to see that.
            with suppress(ValueError):
                arguments = json.loads(call.arguments or "{}")
        function = {"name": call.name, "arguments": arguments}
        call_id = self._id(call.id)
        if self._style.ids == "function and number":
            # Kimi's templates print only the id, and expect the name in it.
            call_id = f"functions.{call.name}:{number}"
        return {"type": "function", "id": call_id, "function": function}

    def _id(self, name: str) -> str:
        """Mistral's templates refuse all names but those of nine letters and digits."""
        if self._style.ids != "nine characters" or re.fullmatch("[A-Za-z0-9]{9}", name):
            return name
        return hashlib.blake2b(name.encode(errors="replace"), digest_size=5).hexdigest()[:9]


def _with_images_moved(chat: list[Message]) -> list[list[Message]]:
    return [chat, *(images_by_user(chat, alternating=each) for each in (False, True))]


def _sentinel(index: int, kind: str = "word") -> str:
    return f"{kind}{index}{kind}"


_NUMBERED = re.compile(r"image\d+image")
_PARAMETERS = {"properties": {"x": {"type": "string", "description": "x"}}, "required": ["x"]}
_TOOLS = (Tool(_sentinel(0, "tool"), "x", _PARAMETERS),)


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


def _find(message: Message, text: str, begin: int, replaced: re.Pattern[str]) -> int:
    """Where `text` has what a message says, searched from `begin` on first; -1 if nowhere."""
    if message.role == "assistant":
        # Templates correctly leave out its reasoning from earlier turns.
        return begin
    for said in MARK.split(message.content)[::2]:
        for part in replaced.split(said):
            if (begin := _find_text(part.strip(), text, begin)) < 0:
                return -1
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
