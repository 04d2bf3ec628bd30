"""Runs an interactive terminal chat: reads messages and commands, and shows the replies."""

import math
import re
import time
from contextlib import closing
from pathlib import Path
from typing import get_args

from prompt_toolkit import PromptSession
from prompt_toolkit.completion import WordCompleter
from prompt_toolkit.formatted_text import FormattedText
from prompt_toolkit.history import FileHistory, History, InMemoryHistory
from prompt_toolkit.key_binding import KeyBindings, KeyPressEvent
from prompt_toolkit.output import create_output
from rich.console import Console
from rich.table import Table
from rich.text import Text

from pxd.api_types.status import ClusterStatus
from pxd.cli.commands.chat.completion_view import CompletionView, without_echo
from pxd.cli.commands.chat.conversation import Conversation
from pxd.cli.commands.chat.image_paths import find_file, find_images
from pxd.cli.commands.chat.user_message import (
    PLAIN_TEXT_HINT,
    AttachedImage,
    UserMessage,
    build_user_message,
    read_image,
)
from pxd.cli.find_daemon import configured_data_dir
from pxd.cli.options import CommandError
from pxd.cluster.model_settings import Reasoning
from pxd.settings import DEMO_MODEL, DataFiles, NoHome
from pxd.views.chat_models import chat_model_states, list_vision_models
from pxd.views.formats import pluralize, sanitize
from pxd.views.messages import sanitize_message
from pxd.views.tables import BLUE, GREY, RED

COMMANDS = {
    "/help": "list these commands",
    "/model [NAME]": "list the models, or switch to one",
    "/image [PATH]": "attach an image to the next message; without PATH, remove them",
    "/system [TEXT]": "set the system prompt; without TEXT, clear it",
    "/think [LEVEL]": "switch thinking on or off, or to low, medium or high",
    "/clear": "start a new conversation",
    "/save [FILE]": "save the conversation to a file",
    "/bye": "exit (or press Ctrl-D)",
}
_COMMAND = re.compile(r"/([a-z]+|\?)(?=\s|$)")
_PROMPT = FormattedText([(f"{BLUE} bold", "> ")])
_QUOTES = '"""'


def _open_history(data_dir: Path | None) -> History:
    """Open the input history, in a file that only this user can read."""
    try:
        path = DataFiles(data_dir or configured_data_dir()).chat_history
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        path.touch(mode=0o600)
    except (OSError, NoHome) as error:
        _print_note(f"Input history will not be saved: {error}")
        return InMemoryHistory()
    return FileHistory(path)


def _print_note(text: str, style: str = GREY) -> None:
    Console(highlight=False, markup=False).print(text, style=style)


def _create_prompt_session(data_dir: Path | None, models: list[str]) -> PromptSession[str]:
    keys = KeyBindings()

    @keys.add("escape", "enter")
    def _(event: KeyPressEvent) -> None:
        event.current_buffer.insert_text("\n")

    words = [name.split()[0] for name in COMMANDS]
    words += [f"/model {sanitize(name)}" for name in models]
    return PromptSession(
        prompt_continuation="  ",
        history=_open_history(data_dir),
        key_bindings=keys,
        completer=WordCompleter(words, sentence=True),
        complete_while_typing=False,
        reserve_space_for_menu=0,
        output=create_output(always_prefer_tty=True),
    )


def _read_message(prompt: PromptSession[str]) -> str:
    """Read one input or, as Ollama does, all lines between triple quotes."""
    text = prompt.prompt(_PROMPT).strip()
    if not text.startswith(_QUOTES):
        return text
    while text.count(_QUOTES) < 2:
        text += "\n" + prompt.prompt("  ")
    return text.replace(_QUOTES, "", 2).strip()


def _print_commands() -> None:
    grid = Table.grid(padding=(0, 2, 0, 0))
    for name, description in COMMANDS.items():
        grid.add_row(Text(name, BLUE), description)
    Console(highlight=False, markup=False).print(grid)


class ChatSession:
    """The read-and-reply loop of `pxd run`, with its slash commands."""

    def __init__(
        self, conversation: Conversation, data_dir: Path | None, images: list[AttachedImage]
    ) -> None:
        self._conversation = conversation
        self._data_dir = data_dir
        self._pending_images = images
        """The images to attach to the next message."""

    def run(self) -> None:
        """Chat until the end of the input."""
        status = self._conversation.client.status()
        model_name = self._select_initial_model(status)
        self._print_greeting(status, model_name)
        prompt = _create_prompt_session(self._data_dir, list(chat_model_states(status)))
        while True:
            print()
            try:
                message = _read_message(prompt)
            except EOFError:
                return
            except KeyboardInterrupt:
                _print_note("(press Ctrl-D to exit)")
                continue
            try:
                if command := _COMMAND.match(message):
                    if command[0] in ("/bye", "/exit"):
                        return
                    self._run_command(command[0], message[command.end() :].strip())
                elif message:
                    self._send_message(message)
            except KeyboardInterrupt:
                _print_note("(stopped)")
            except CommandError as error:
                _print_note(sanitize_message(str(error)), RED)

    def _select_initial_model(self, status: ClusterStatus) -> str:
        """Return the chat's model. An unpinned default model is also written into the
        conversation's options, so that the chat stays with it."""
        models = chat_model_states(status)
        options = self._conversation.options
        default_model = next(iter(models), "")
        is_pinned = any(
            model.name == status.load_of(default_model) and not model.on_demand
            for model in status.models
        )
        if default_model and not is_pinned and not options.get("model"):
            # Else each message would go to the model that anybody has used last.
            options["model"] = default_model
        return str(options.get("model") or default_model)

    def _print_greeting(self, status: ClusterStatus, model_name: str) -> None:
        state = chat_model_states(status).get(status.aliases.get(model_name, model_name))
        model_label = sanitize(model_name) + (f" ({state})" if state else "")
        node_name = next(
            (sanitize(node.name) for node in status.nodes if node.id == status.self_id), ""
        )
        heading = Text.assemble(("pxd ", f"bold {BLUE}"), (model_label or "no model yet", "bold"))
        Console(highlight=False).print(heading.append(f" at {node_name}"))
        if model_name == DEMO_MODEL:
            _print_note(
                "demo is a tiny test model that can only do sums. `pxd search` finds real ones."
            )
        _print_note("Ctrl-C stops a response, Alt-Enter adds a line, /help lists the commands.")
        if status.aliases.get(model_name, model_name) in list_vision_models(status):
            _print_note("This model accepts images: drag one here, or type its path.")

    def _send_message(self, typed: str) -> None:
        conversation = self._conversation
        message = build_user_message(typed, self._pending_images, _print_note)
        if message.images:
            self._check_vision()
        print()
        with without_echo(), CompletionView() as view:
            conversation.on_reasoning = view.add_reasoning
            conversation.on_wait = view.wait
            with closing(conversation.ask_when_ready(message, math.inf)) as pieces:
                for piece in pieces:
                    self._pending_images = []  # They are in the history now.
                    view.add(piece)
        self._pending_images = []
        stats = conversation.last_stats
        _print_note(f"\n{stats.format_verbose() if conversation.is_verbose else stats}")

    def _check_vision(self) -> None:
        """Raise `CommandError` if the model is known to lack vision, before it gets loaded."""
        status = self._conversation.client.status()
        model_name = self._current_model(status)
        with_vision = list_vision_models(status)
        if model_name in chat_model_states(status) and model_name not in with_vision:
            remedy = (
                f"`/model {with_vision[0]}` switches to one that can"
                if with_vision
                else "`pxd search` recommends some that can"
            )
            undo = "`/image` removes the attached ones" if self._pending_images else PLAIN_TEXT_HINT
            raise CommandError(f"{model_name} cannot see images; {remedy}. {undo}.")

    def _current_model(self, status: ClusterStatus) -> str:
        name = str(
            self._conversation.options.get("model") or next(iter(chat_model_states(status)), "")
        )
        return status.aliases.get(name, name)

    def _attach(self, text: str) -> None:
        """Handle `/image`. If `text` has a message beside its paths, send that right away."""
        if not text:
            _print_note(
                f"{pluralize(len(self._pending_images), 'image')} removed; "
                f"/image PATH attaches one."
            )
            self._pending_images = []
            return
        parsed = find_images(text)
        if find_file(text) or not parsed.paths:
            # Take all of `text` as one path. `read_image` raises if there is no such file.
            message = UserMessage("", [read_image(text)])
            _print_note(f"Attached {message.images[0]}")
        elif parsed.text():  # Paths and a message.
            self._send_message(text)
            return
        else:  # Several paths, and nothing else.
            message = build_user_message(text, (), _print_note)
        self._pending_images += message.images
        self._check_vision()

    def _run_command(self, command: str, text: str) -> None:
        conversation = self._conversation
        match command:
            case "/help" | "/?":
                _print_commands()
            case "/model" | "/load":
                self._choose_model(text)
            case "/image":
                self._attach(text)
            case "/system":
                conversation.system = text
                _print_note(
                    "System prompt set." if text else "System prompt reset to the model's default."
                )
            case "/clear":
                conversation.clear_history()
                self._pending_images = []
                _print_note("Started a new conversation.")
            case "/save":
                self._save_transcript(text)
            case "/think":
                self._set_reasoning(text or "on")
            case "/set" | "/show":
                self._run_ollama_command([command, *text.split()])
            case _:
                raise CommandError(f"unknown command {command}; see /help")

    def _save_transcript(self, file_name: str) -> None:
        path = Path(file_name or time.strftime("chat-%Y-%m-%d-%H%M%S.md"))
        try:
            with path.expanduser().open("x", encoding="utf-8") as file:
                file.write(self._conversation.transcript())
        except (OSError, RuntimeError) as error:
            raise CommandError(f"cannot write {path}: {error}") from error
        _print_note(f"Saved as {path}")

    def _run_ollama_command(self, words: list[str]) -> None:
        match words:
            case ["/set", "nothink"]:
                self._set_reasoning("off")
            case ["/set", "think"]:
                self._set_reasoning("on")
            case ["/set", "think", level]:
                self._set_reasoning(level)
            case ["/set", "parameter", "num_ctx", tokens]:
                raise CommandError(
                    "the context is a setting of the model; in a shell, run "
                    f"`pxd set MODEL --context {tokens}`"
                )
            case _:
                raise CommandError(
                    "use /system for the system prompt, /think for thinking, and `pxd set` or "
                    "`pxd show` in a shell for the model's other settings"
                )

    def _set_reasoning(self, level: str) -> None:
        if level not in get_args(Reasoning):
            raise CommandError(f"/think takes one of {', '.join(get_args(Reasoning))}")
        self._conversation.set_reasoning(level)
        _print_note(f"Thinking set to {level}, for models that support it.")

    def _choose_model(self, name: str) -> None:
        client = self._conversation.client
        options = self._conversation.options
        if name:
            options["model"] = client.model(name).id
        status = client.status()
        current = self._current_model(status)
        with_vision = list_vision_models(status)
        for model, state in chat_model_states(status).items():
            vision = ", vision" if model in with_vision else ""
            _print_note(f"{'●' if model == current else ' '} {sanitize(model)} ({state}{vision})")
