"""Renders chats with a model's chat template, and checks that nothing in them is lost.

Most templates are written in Jinja. mlx-lm has some in Python, for models without their own.

Templates silently drop what they do not support. So `ChatTemplate` first renders small chats of
*sentinels*, unique words that can be searched for in the prompt, to learn what its template prints.
A real chat is then tried in several forms (see `message_forms`), until one is printed in full.

A *mark* is the one character that stands for an image in a message's text. *Markers* are something
else: the texts around reasoning and tool calls, such as `<think>`.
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
from pxd.chat.images.image_marks import MARK, as_parts, render_images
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
from pxd.chat.tools.learn_format import FormatLearner
from pxd.chat.tools.tool_formats import GENERIC
from pxd.models.errors import ModelError

Render = Callable[..., str]
"""Takes messages, `add_generation_prompt`, perhaps `tools`, and options; may raise anything."""

_TEST_ROLES = (("user",), ("system", "user"), ("assistant", "user"), ("user", "assistant", "user"))
_THINKING = {"enable_thinking": True, "thinking": True}
_REPLACED = re.compile(r"""replace\(\s*["']([^"'\\]{3,64})["']""")
"""Finds the texts that a template removes or rewords on purpose, such as `/no_think`."""


class _CallStyle(NamedTuple):
    """The form in which a template wants the calls in a chat."""

    ids: Literal["any", "nine characters", "function and number"] = "any"
    has_null_content: bool = False  # A message with only calls has None as content, and not "".
    has_text_arguments: bool = False  # Arguments are a JSON string, and not a dict.


class ChatTemplate:
    """One model's template.

    Some templates print a text only if it comes as a list of parts, as in models that see images.
    Some never print system messages, tools, or their calls. Neither raises an error.
    """

    placeholder = ""
    """What the template writes for an image. Set this before writing a chat with image marks."""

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
            markers: The reasoning markers to use if the template prints no reasoning.
        """
        # The order matters: each test below renders with what the earlier ones have found.
        self._render = render
        self._developer_role = "developer" if "developer" in source else "system"
        # The roles whose content must be passed as [{"type": "text", "text": …}].
        self._roles_in_parts: frozenset[str] = frozenset()
        self._style = _CallStyle()
        replaced = sorted(set(_REPLACED.findall(source)), key=len, reverse=True)
        # "(?!)" never matches.
        self._replaced = re.compile("|".join(map(re.escape, replaced)) or "(?!)")
        # A few templates refuse an assistant's message without a reasoning field. Try without one.
        self._needs_reasoning = False
        self._needs_reasoning = not self._render_turn(Message("assistant", "x"))
        for roles in _TEST_ROLES:
            chat = _sentinel_chat(roles)
            if not self._prints(chat):
                self._detect_parts(chat)
        if not self._prints(_sentinel_chat(("developer", "user"))):
            self._developer_role = "system"
        self._takes_system = self._prints(_sentinel_chat(("system", "user")))
        self._takes_tools_alone = self._prints(_sentinel_chat(("user",)), _TOOLS)
        self._takes_tools_with_system = self._prints(_sentinel_chat(("system", "user")), _TOOLS)
        self._detect_call_style()
        learner = FormatLearner(self._render_turn, eos, markers)
        self.markers = learner.markers
        self.tool_format = learner.tool_format(source, added_tokens)
        self._options = TemplateOptions(source, self._accepts)

    def _render_turn(
        self, message: Message | None, tools: Sequence[Tool] = (), **options: Any
    ) -> str:
        """Return what follows a user's question in the prompt. See `learn_format.RenderTurn`."""
        chat = _sentinel_chat(("user",))
        question = chat[0]
        if message:
            chat.append(message)
        if tools and not self._takes_tools_alone:
            if self._takes_tools_with_system:
                chat = [Message("system", "x"), *chat]
            else:
                tools = ()
        options |= _THINKING | {"add_generation_prompt": message is None}
        return self._try_write(chat, options, tools).partition(question.content)[2]

    def _accepts(self, options: dict[str, Any]) -> bool:
        """Whether the template takes these variables, and keeps its reasoning markers with them."""
        prompt = self._render_turn(None, **options)
        if self.markers and self._render_turn(None).rstrip().endswith(self.markers.begin):
            return self.markers.begin in prompt
        return bool(self._try_write(_sentinel_chat(("user",)), options | _THINKING, ()))

    def _detect_parts(self, chat: Sequence[Message]) -> None:
        """Add a role to `_roles_in_parts` if that makes the template print all of `chat`."""
        before = self._roles_in_parts
        for role in dict.fromkeys(message.role for message in chat):
            self._roles_in_parts = before | {role}
            if self._prints(chat):
                return
        self._roles_in_parts = before

    def _detect_call_style(self) -> None:
        """Try each `_CallStyle` on a sample call, and set `_style` to the best that prints it."""
        call = ToolCall(
            "functions.any:0", _sentinel(0, "name"), json.dumps({_sentinel(0, "key"): "x"})
        )
        result = Message("tool", _sentinel(2), tool_call_id=call.id)
        chat = [*_sentinel_chat(("user",)), Message("assistant", "", "", (call,)), result]
        tools = _TOOLS if self._takes_tools_alone else ()
        ranks: dict[_CallStyle, tuple[bool, bool, int]] = {}  # The lowest wins.
        for ids in ("any", "nine characters", "function and number"):
            for has_null_content, has_text_arguments in product((False, True), repeat=2):
                self._style = _CallStyle(ids, has_null_content, has_text_arguments)
                text = self._try_write(chat, {}, tools)
                if all(part in text for part in _expected_texts(chat[1])):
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
        """Whether the template prints all sentinels of `chat`, and the names of all `tools`."""
        text = self._try_write(chat, {}, tools)
        parts = [part for message in chat for part in _expected_texts(message)]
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
        for chat, template_tools in self._ways_to_offer_tools(canonical(messages), tools):
            for form in self._forms(chat):
                try:
                    return self._write_checked(form, options, template_tools)
                except Exception as error:  # noqa: BLE001 - templates refuse by any exception
                    refusal = refusal or error  # Report that of the least changed form.
        assert refusal is not None
        raise refusal

    def _ways_to_offer_tools(
        self, chat: list[Message], tools: Sequence[Tool]
    ) -> Iterator[tuple[list[Message], Sequence[Tool]]]:
        """Yield pairs of a chat and the tools to pass to the template, the best first.

        If the template cannot print the tools, a system message in the chat lists them.
        """
        has_system = chat[0].role in SYSTEM
        takes_tools = self._takes_tools_with_system if has_system else self._takes_tools_alone
        if not tools:
            yield chat, ()
        elif takes_tools or self._takes_tools_with_system:
            if not takes_tools:
                chat = [Message("system", ""), *chat]  # Tools are printed only with one.
            yield chat, tools
            yield chat, [with_plain_schema(tool) for tool in tools]
            if (
                self.tool_format.notation == "object"
                and self.tool_format.trigger == GENERIC.trigger
            ):
                # The model uses the generic format, so pxd's own list of tools suits it too.
                yield with_tools(chat, tools, self.tool_format), ()
        else:
            yield with_tools(chat, tools, self.tool_format), ()

    def _forms(self, chat: list[Message]) -> Iterator[list[Message]]:
        """Return the distinct forms in which to try a chat, the least changed first."""
        in_turns = partial(taking_turns, system=self._takes_system)
        as_text = calls_as_text(chat, self.tool_format)
        forms = []
        if self.tool_format.origin == "template" or self.tool_format.refusal:
            # Leave the calls to the template.
            forms = [chat, calls_apart(chat), in_turns(chat), calls_apart(in_turns(chat))]
        elif self._takes_tools_alone or self._takes_tools_with_system:
            # The template knows tools, but prints no calls.
            forms = [as_text, in_turns(as_text)]
        # The last resort needs no support for tools at all.
        forms += [results_by_user(as_text), in_turns(results_by_user(as_text))]
        if any(message.role != "user" and MARK.search(message.content) for message in chat):
            # Many templates drop or refuse these images.
            forms = [variant for form in forms for variant in _with_images_moved(form)]
        return (form for index, form in enumerate(forms) if form and form not in forms[:index])

    def _write_checked(
        self, chat: Sequence[Message], options: Mapping[str, Any], tools: Sequence[Tool]
    ) -> str:
        """Render a chat. Raise `ModelError` if the prompt lacks any of its texts or images."""
        prompt = self._write(chat, options, tools)
        sentinels = [_with_sentinels(index, message) for index, message in enumerate(chat)]
        try:
            # A prompt may contain a short text by chance, but a sentinel only if it was printed.
            sentinel_prompt = self._write(sentinels, options, tools)
        except Exception:  # noqa: BLE001 - a template may need texts of a certain form
            # Let the checks of sentinels pass, and rely on the search for the real texts.
            sentinel_prompt = "".join(
                part for message in sentinels for part in _expected_texts(message)
            )
        if _IMAGE_SENTINEL.findall(sentinel_prompt) != _IMAGE_SENTINEL.findall(
            "".join(m.content for m in sentinels)
        ):
            raise ModelError("the model's chat template leaves out images, or changes their order")
        offset = 0
        for index, message in enumerate(chat):
            offset = _find_message(message, prompt, offset, self._replaced)
            if offset < 0 or not all(
                part in sentinel_prompt for part in _expected_texts(sentinels[index])
            ):
                raise ModelError(
                    f"the model's chat template drops all or part of the {message.role} text in "
                    f"message {index + 1}; move it to another message"
                )
        return prompt

    def _write(
        self, chat: Sequence[Message], options: Mapping[str, Any], tools: Sequence[Tool]
    ) -> str:
        """Convert a chat to the dicts that templates take, and render it without any checks."""
        variables = (
            {**options, "tools": [as_function(tool) for tool in tools]} if tools else options
        )
        calls: dict[str, dict[str, Any]] = {}
        numbers = count()
        message_dicts = []
        for message in chat:
            message_dict = self._message_dict(message, calls)
            for call in message.calls:
                calls[call.id] = self._call_dict(call, next(numbers))
                message_dict.setdefault("tool_calls", []).append(calls[call.id])
            message_dicts.append(message_dict)
        if marks := [mark for message in chat for mark in MARK.findall(message.content)]:
            return render_images(self._render, self.placeholder, marks, message_dicts, variables)
        return self._render(message_dicts, **{"add_generation_prompt": True, **variables})

    def _message_dict(
        self, message: Message, calls: Mapping[str, dict[str, Any]]
    ) -> dict[str, Any]:
        """Return a message as templates expect it, without its calls. `calls` are earlier ones."""
        role = self._developer_role if message.role == "developer" else message.role
        in_parts = role in self._roles_in_parts or MARK.search(message.content)
        content = as_parts(message.content) if in_parts else message.content
        fields: dict[str, Any] = {"role": role, "content": content}
        if message.reasoning or (self._needs_reasoning and role == "assistant"):
            fields["reasoning_content"] = fields["reasoning"] = message.reasoning
            if not (message.calls and message.content):
                # This is gpt-oss's field. It refuses thinking, content and calls in one message.
                fields["thinking"] = message.reasoning
        if message.calls and not message.content and self._style.has_null_content:
            fields["content"] = None
        if message.role == "tool":
            call = calls.get(message.tool_call_id)
            fields["tool_call_id"] = call["id"] if call else self._adapt_id(message.tool_call_id)
            fields["name"] = call["function"]["name"] if call else message.name
        return fields

    def _call_dict(self, call: ToolCall, number: int) -> dict[str, Any]:
        arguments: Any = call.arguments
        if not self._style.has_text_arguments:
            # Invalid JSON stays text, so that the model sees what it wrote.
            with suppress(ValueError):
                arguments = json.loads(call.arguments or "{}")
        function = {"name": call.name, "arguments": arguments}
        call_id = self._adapt_id(call.id)
        if self._style.ids == "function and number":
            # Kimi's templates print only the id, and expect the name in it.
            call_id = f"functions.{call.name}:{number}"
        return {"type": "function", "id": call_id, "function": function}

    def _adapt_id(self, call_id: str) -> str:
        """Hash an id to nine letters and digits if the template demands that, as Mistral's do."""
        if self._style.ids != "nine characters" or re.fullmatch("[A-Za-z0-9]{9}", call_id):
            return call_id
        return hashlib.blake2b(call_id.encode(errors="replace"), digest_size=5).hexdigest()[:9]


def _with_images_moved(chat: list[Message]) -> list[list[Message]]:
    return [chat, *(images_by_user(chat, alternating=alternating) for alternating in (False, True))]


def _sentinel(index: int, kind: str = "word") -> str:
    return f"{kind}{index}{kind}"


_IMAGE_SENTINEL = re.compile(r"image\d+image")
_PARAMETERS = {"properties": {"x": {"type": "string", "description": "x"}}, "required": ["x"]}
_TOOLS = (Tool(_sentinel(0, "tool"), "x", _PARAMETERS),)


def _sentinel_chat(roles: Sequence[Any]) -> list[Message]:
    return [Message(role, _sentinel(index)) for index, role in enumerate(roles)]


def _with_sentinels(index: int, message: Message) -> Message:
    """Return message number `index` with sentinels in place of its texts and calls."""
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


def _expected_texts(message: Message) -> list[str]:
    """Return the texts that a message of sentinels must leave in the prompt."""
    called = [part for call in message.calls for part in (call.name, *json.loads(call.arguments))]
    return [*MARK.split(message.content)[::2], *called]  # Even pieces are text; odd ones, marks.


def _find_message(message: Message, text: str, begin: int, replaced: re.Pattern[str]) -> int:
    """Return an offset of a message's content in `text`, preferably from `begin` on, or -1."""
    if message.role == "assistant":
        # Templates correctly leave out its reasoning from earlier turns.
        return begin
    for content in MARK.split(message.content)[::2]:  # the texts between the images
        for part in replaced.split(content):
            begin = _find_text(part.strip(), text, begin)
            if begin < 0:
                return -1
    return begin


def _find_text(content: str, text: str, begin: int) -> int:
    """Like `str.find`, but also accept JSON escapes, an earlier offset, or other white space."""
    for spelling in (content, json.dumps(content, ensure_ascii=False)[1:-1]):
        offset = text.find(spelling, begin)
        if offset < 0:
            offset = text.find(spelling)
        if offset >= 0:
            return offset
    return 0 if "".join(content.split()) in "".join(text.split()) else -1


_SPEAKERS = {"system": "", "user": "User: ", "assistant": "Assistant: "}
PLAIN_STOPS = ("\n\nUser:", "\nUser:")
"""Stop strings for `plain_template`, or the model would write the user's next turn too."""


def plain_template(messages: Sequence[Mapping[str, str]], **_: object) -> str:
    """Write a chat as people write a dialogue: for models that have never seen a template."""
    turns = [_SPEAKERS[message["role"]] + message["content"] for message in messages]
    return "\n\n".join([*turns, "Assistant:"])


def python_template(name: Any) -> Render | None:
    """Return mlx-lm's template for a tokenizer's `chat_template_type`, or None if there is none.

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
