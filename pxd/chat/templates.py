"""Renders chats with a model's chat template, and checks that nothing in them is lost.

Templates silently drop what they do not support, such as system messages or tool calls. So
`ChatTemplate` probes its template once with small test chats. They decide which workarounds of
`message_forms` it gets. Each changes only the messages that need it, so the earlier prompt stays
cached. Only if a part of a real chat is still missing is the whole chat tried in other forms.

Most templates are written in Jinja. mlx-lm has some in Python, for models without their own.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from importlib.util import find_spec, module_from_spec, spec_from_file_location
from pathlib import Path
from typing import Any

from pxd.chat.conversation import Message, Tool
from pxd.chat.escaping import ChatEscaper, find_control_tokens, find_turn_boundaries
from pxd.chat.images.image_marks import IMAGE_MARK
from pxd.chat.message_forms import (
    SYSTEM_ROLES,
    add_tools_prompt,
    append_tools,
    convert_results_to_user_messages,
    inline_tool_calls,
    merge_consecutive_roles,
    move_images_to_user_turns,
    simplify_tool_schema,
    split_calls,
)
from pxd.chat.normalization import normalize_chat
from pxd.chat.prompt_checks import (
    check_prompt_is_complete,
    compile_removed_texts,
    make_sentinel_chat,
)
from pxd.chat.reasoning import THINK, ReasoningMarkers
from pxd.chat.template_options import TemplateOptions
from pxd.chat.template_renderer import (
    PROBE_TOOLS,
    THINKING_ON,
    Render,
    detect_call_style,
    detect_message_format,
    detect_workarounds,
)
from pxd.chat.tools.learn_format import FormatLearner
from pxd.chat.tools.tool_formats import GENERIC_FORMAT
from pxd.models.errors import ModelError


class ChatTemplate:
    """One model's chat template, and what probing has shown it to support."""

    def __init__(
        self,
        render: Render,
        source: str = "",
        *,
        eos: Collection[str] = (),
        added_tokens: Collection[str] = (),
        special_tokens: Collection[str] = (),
        markers: ReasoningMarkers | None = None,
    ) -> None:
        """Test `render` with short chats, and learn its `markers` and its `tool_format`.

        Args:
            source: The template's text, if it is written in Jinja.
            eos: The texts of the tokens that end an output.
            special_tokens: Those of `added_tokens` that the vocabulary flags as special.
            markers: The reasoning markers to use if the template prints no reasoning.
        """
        renderer = detect_message_format(render, source)
        user_only = make_sentinel_chat(("user",))
        with_system = make_sentinel_chat(("system", "user"))
        self._supports_system_role = renderer.prints_all(with_system)
        self._prints_tools_without_system = renderer.prints_all(user_only, PROBE_TOOLS)
        self._prints_tools_with_system = renderer.prints_all(with_system, PROBE_TOOLS)
        probe_tools = PROBE_TOOLS if self._prints_tools_without_system else ()
        self._renderer = detect_call_style(renderer, probe_tools)
        self._workarounds = detect_workarounds(self._renderer, probe_tools)
        self._removed_on_purpose = compile_removed_texts(source)

        learner = FormatLearner(self._render_turn, eos, markers)
        self.markers = learner.markers
        self.tool_format = learner.learn_tool_format(source, added_tokens)
        self._options = TemplateOptions(source, self._accepts_options)

        output_markers = f"{self.markers or THINK} {self.tool_format}"
        control_tokens = find_control_tokens(
            self._try_write, source + output_markers, added_tokens, {*special_tokens, *eos}
        )
        boundaries = find_turn_boundaries(self._try_write, output_markers, control_tokens, eos)
        self.escaper = ChatEscaper(control_tokens, boundaries, self._removed_on_purpose)

    def _try_write(self, chat: Sequence[Message], tools: Sequence[Tool]) -> str:
        """Render a test chat without reasoning; the result is empty if the template refuses."""
        try:
            return self._write_any_variant(list(chat), dict.fromkeys(THINKING_ON, False), tools)
        except Exception:  # noqa: BLE001 - templates refuse by any exception
            return ""

    def _render_turn(
        self, message: Message | None, tools: Sequence[Tool] = (), **options: Any
    ) -> str:
        """Return what follows a user's question in the prompt; empty if the template refuses.

        That is the assistant's `message`, or the generation prompt if `message` is None.
        """
        chat = make_sentinel_chat(("user",))
        question = chat[0]
        if message:
            chat.append(message)
        if tools and not self._prints_tools_without_system:
            if self._prints_tools_with_system:
                chat = [Message("system", "x"), *chat]
            else:
                tools = ()
        options |= THINKING_ON | {"add_generation_prompt": message is None}
        prompt = self._renderer.try_render(chat, options, tools)
        _, _, after_question = prompt.partition(question.content)
        return after_question

    def _accepts_options(self, options: dict[str, Any]) -> bool:
        """Whether the template takes these variables, and keeps its reasoning markers with them."""
        prompt = self._render_turn(None, **options)
        if self.markers and self._render_turn(None).rstrip().endswith(self.markers.begin):
            # By default the prompt opens the reasoning, so it must do so with these options too.
            return self.markers.begin in prompt
        return bool(
            self._renderer.try_render(make_sentinel_chat(("user",)), options | THINKING_ON, ())
        )

    def write(
        self,
        messages: Sequence[Message],
        options: Mapping[str, Any],
        tools: Sequence[Tool] = (),
        image_placeholder: str = "",
    ) -> str:
        """Render the prompt, up to where the assistant's response begins, with `escaper`'s cuts.

        If the template refuses the chat or leaves out a part of it, try it in other forms. Raises
        `ModelError` if all lack what a message says, and whatever `render` raises.

        `image_placeholder` is what the template prints for an image, such as "<image>".
        """
        if tools and self.tool_format.refusal:
            raise ModelError(
                f"this model does not support tools, because {self.tool_format.refusal}; "
                "choose a model with the capability `tools`"
            )
        escape_tool = self.escaper.escape_tool
        listed = [escape_tool(tool.listed_as or tool) for tool in tools if not tool.is_deferred]
        chat = [
            append_tools(
                self.escaper.escape_message(message),
                [escape_tool(tool) for tool in message.added_tools],
                self.tool_format,
                explains_calls=not listed,  # A template explains them only beside its list.
            )
            for message in normalize_chat(messages)
        ]
        return self._write_any_variant(chat, options, listed, image_placeholder)

    def _write_any_variant(
        self,
        messages: list[Message],
        options: Mapping[str, Any],
        tools: Sequence[Tool],
        image_placeholder: str = "",
    ) -> str:
        options = self._options.resolve(options)
        first_error: Exception | None = None
        for chat, template_tools in self._iter_tool_variants(messages, tools):
            for variant in self._iter_chat_variants(chat):
                try:
                    return self._render_and_verify(
                        variant, options, template_tools, image_placeholder
                    )
                except Exception as error:  # noqa: BLE001 - templates refuse by any exception
                    first_error = first_error or error  # Report that of the least changed form.
        assert first_error is not None
        raise first_error

    def _iter_tool_variants(
        self, chat: list[Message], tools: Sequence[Tool]
    ) -> Iterator[tuple[list[Message], Sequence[Tool]]]:
        """Yield pairs of a chat and the tools to pass to the template, the best first.

        If the template cannot print the tools, a system message in the chat lists them.
        """
        has_system = chat[0].role in SYSTEM_ROLES
        takes_tools = (
            self._prints_tools_with_system if has_system else self._prints_tools_without_system
        )
        if not tools:
            yield chat, ()
        elif takes_tools or self._prints_tools_with_system:
            if not takes_tools:
                chat = [Message("system", ""), *chat]  # Tools are printed only with one.
            yield chat, tools
            yield chat, [simplify_tool_schema(tool) for tool in tools]
            if (
                self.tool_format.notation == "object"
                and self.tool_format.trigger == GENERIC_FORMAT.trigger
            ):
                # The model uses the generic format, so pxd's own list of tools suits it too.
                yield add_tools_prompt(chat, tools, self.tool_format), ()
        else:
            yield add_tools_prompt(chat, tools, self.tool_format), ()

    def _iter_chat_variants(self, chat: list[Message]) -> Iterator[list[Message]]:
        """Yield the distinct forms in which to try a chat, the least changed first."""
        merge_roles = partial(
            merge_consecutive_roles, supports_system_role=self._supports_system_role
        )
        as_text = inline_tool_calls(chat, self.tool_format)
        variants = []
        if self.tool_format.origin == "template" or self.tool_format.refusal:
            # The template has its own syntax for calls, even if pxd cannot parse it (`refusal`).
            variants = [chat, split_calls(chat), merge_roles(chat), split_calls(merge_roles(chat))]
        elif self._prints_tools_without_system or self._prints_tools_with_system:
            # The template knows tools, but prints no calls.
            variants = [as_text, merge_roles(as_text)]
        # The last resort needs no support for tools at all.
        variants += [
            convert_results_to_user_messages(as_text),
            merge_roles(convert_results_to_user_messages(as_text)),
        ]
        if any(message.role != "user" and IMAGE_MARK.search(message.content) for message in chat):
            # Many templates drop or refuse these images.
            pairs = [(variant, move_images_to_user_turns(variant)) for variant in variants]
            variants = [variant for pair in pairs for variant in pair]
        for workaround in self._workarounds:
            variants = [workaround(variant) for variant in variants]
        for index, variant in enumerate(variants):
            if variant and variant not in variants[:index]:
                yield variant

    def _render_and_verify(
        self,
        chat: Sequence[Message],
        options: Mapping[str, Any],
        tools: Sequence[Tool],
        image_placeholder: str,
    ) -> str:
        """Render a chat. Raise `ModelError` if the prompt lacks any of its texts or images."""
        render = partial(
            self._renderer.render, options=options, tools=tools, image_placeholder=image_placeholder
        )
        prompt = render(chat)
        check_prompt_is_complete(chat, prompt, render, self._removed_on_purpose)
        return prompt


_SPEAKERS = {"system": "", "user": "User: ", "assistant": "Assistant: "}
PLAIN_STOPS = ("\n\nUser:", "\nUser:")
"""Stop strings for `render_plain_dialogue`, or the model would write the user's next turn too."""


def render_plain_dialogue(messages: Sequence[Mapping[str, str]], **_: object) -> str:
    """Write a chat as people write a dialogue: for models that have never seen a template."""
    turns = [_SPEAKERS[message["role"]] + message["content"] for message in messages]
    return "\n\n".join([*turns, "Assistant:"])


def load_python_template(name: Any) -> Render | None:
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
