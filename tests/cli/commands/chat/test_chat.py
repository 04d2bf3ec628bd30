"""`pxd run`: one-shot in this process, conversations at a real pseudo-terminal."""

import os
import pty
import select
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import msgspec
import pytest
import trio
from PIL import Image

from pxd.cli.commands.chat import command as chat_module
from pxd.cli.commands.chat import conversation as conversation_module
from pxd.cli.commands.chat.conversation import Conversation
from pxd.cli.commands.chat.user_message import UserMessage
from pxd.cli.http_client import Client, StreamFailed
from pxd.cli.ollama_compat import translate_arguments
from pxd.serving.requests.generation import Delta, GenerationFailed, Message, NotReady
from tests.api.fakes import DEADLINE_S, FakeAnswer, LiveServer
from tests.cli.tools import command, pxd

pytestmark = pytest.mark.slow


def test_run_with_a_prompt_prints_only_the_completion(server: LiveServer) -> None:
    result = pxd("run", "--node", server.url, "What is", "2 + 3?")
    assert (result.exit_code, result.stdout, result.stderr) == (0, "What is 2 + 3?\n", "")
    assert server.daemon.ingress.calls[0][1] == (Message("user", "What is 2 + 3?"),)


def test_run_passes_sampling_options_and_system_prompt_to_the_model(server: LiveServer) -> None:
    options = ["demo", "--max-tokens", "9", "--temperature", "0", "--seed", "4"]
    result = pxd("run", "--node", server.url, *options, "--system", "Be kind.", "hi")
    assert result.exit_code == 0
    [(model, messages, generation)] = server.daemon.ingress.calls
    assert model == "demo"
    assert messages == (Message("system", "Be kind."), Message("user", "hi"))
    assert (generation.max_tokens, generation.sampling.temperature, generation.seed) == (9, 0, 4)


def test_the_options_of_ollama_are_honoured(server: LiveServer) -> None:
    options = ["--verbose", "--think=false", "--keepalive", "1h", "--format", "json"]
    result = pxd("run", "demo", "--node", server.url, *options, "--hidethinking", "hi")
    assert (result.stdout, result.stderr[:8]) == ("hi\n", "prompt: ")
    assert server.daemon.loader.calls[-1]["keep_alive"] == 3600
    [(_, _, generation)] = server.daemon.ingress.calls
    assert generation.constraint is not None
    assert generation.template_options["enable_thinking"] is False
    assert translate_arguments("run", ["--think", "m", "--think", "low"])[1:] == [
        *("--reasoning=on", "m", "--reasoning=low")
    ]
    assert translate_arguments("run", ["m", "--think", "off"])[1:] == ["m", "--reasoning=off"]


def test_run_reads_the_prompt_from_stdin(server: LiveServer) -> None:
    assert pxd("run", "--node", server.url, stdin="hello\n").stdout == "hello\n"
    assert pxd("run", "--node", server.url, stdin="\n").exit_code == 2


@pytest.fixture
def photo(tmp_path: Path) -> Path:
    Image.new("RGB", (2, 2)).save(path := tmp_path / "my photo.png")
    return path


def images_sent(server: LiveServer) -> list[tuple[str, list[bytes]]]:
    messages = server.daemon.ingress.calls[-1][1]
    return [(each.content.strip(), [image.file for image in each.images]) for each in messages]


def test_only_images_that_the_user_names_are_attached(server: LiveServer, photo: Path) -> None:
    result = pxd("run", "--node", server.url, f"Who? '{photo}'")
    assert (result.stdout.strip(), f"Attached {photo}" in result.stderr) == ("Who?", True)
    assert images_sent(server) == [("Who?", [photo.read_bytes()])]
    pxd("run", "--node", server.url, stdin=str(photo))
    assert images_sent(server) == [(str(photo), [])]
    pxd("run", "demo", "--node", server.url, "--image", str(photo), "Do:", stdin=str(photo))
    assert images_sent(server) == [(f"Do:\n\n{photo}", [photo.read_bytes()])]
    photo.write_text("a secret")
    assert "not a PNG" in pxd("run", "--node", server.url, "demo", str(photo)).stderr
    assert "no file ./none.png" in pxd("run", "--node", server.url, "demo", "./none.png").stderr
    assert len(server.daemon.ingress.calls) == 3


def test_run_replaces_control_characters_in_the_output(server: LiveServer) -> None:
    server.daemon.ingress.scripts.append([Delta("a\x1b[2Jb", 1, "stop")])
    assert pxd("run", "--node", server.url, "demo", "hi").stdout == "a\ufffd[2Jb\n"


def test_run_retries_while_the_model_is_not_ready(
    server: LiveServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(conversation_module, "DEFAULT_RETRY_S", 0.01)
    server.daemon.ingress.refusals += [NotReady("ben is loading")] * 3
    result = pxd("run", "--node", server.url, "demo", "hi")
    assert (result.exit_code, result.stdout) == (0, "hi\n")
    assert result.stderr == "  waiting: ben is loading\n"


def test_run_gives_up_after_the_not_ready_timeout(
    server: LiveServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chat_module, "NOT_READY_TIMEOUT_S", 0.0)
    server.daemon.ingress.refusals += [NotReady("4 GiB are missing")] * 2
    result = pxd("run", "--node", server.url, "demo", "hi")
    assert (result.exit_code, result.stdout) == (1, "")
    assert "pxd: 4 GiB are missing\n" in result.stderr


def test_run_exits_1_with_a_message_on_generation_or_connection_failure(server: LiveServer) -> None:
    server.daemon.ingress.scripts.append([Delta("so", 1), GenerationFailed("all heads are gone")])
    result = pxd("run", "--node", server.url, "demo", "hi")
    assert (result.exit_code, result.stdout) == (1, "so\n")
    assert result.stderr == "pxd: all heads are gone\n"
    server.__exit__()
    result = pxd("run", "--node", server.url, "demo", "hi")
    assert result.exit_code == 1
    assert "cannot connect" in result.stderr


def test_server_shutdown_mid_stream_raises_stream_failed(server: LiveServer) -> None:
    server.daemon.ingress.scripts.append([Delta("so", 1), trio.Event()])
    with closing(Conversation(Client(server.url)).ask(UserMessage("hi"))) as pieces:
        assert next(pieces) == "so"
        server.set(server.daemon.shutdown)
        with pytest.raises(StreamFailed, match="during the response"):
            next(pieces)


def test_reasoning_is_not_part_of_the_completion(server: LiveServer) -> None:
    deltas = [
        Delta("", 1, reasoning="So "),
        Delta("Yes", 2, reasoning="be it."),
        Delta("", 0, "stop"),
    ]
    server.daemon.ingress.scripts.append(list(deltas))
    talk = Conversation(Client(server.url))
    recent_reasoning: list[str] = []
    talk.on_reasoning = recent_reasoning.append
    assert "".join(talk.ask(UserMessage("well?"))) == "Yes"
    assert "".join(recent_reasoning) == "So be it."
    assert list(talk.ask(UserMessage("and?"))) == ["and?"]
    _, messages, _ = server.daemon.ingress.calls[-1]
    assert [message.content for message in messages] == ["well?", "Yes", "and?"]


def test_conversation_resends_history_until_clear_history(server: LiveServer) -> None:
    talk = Conversation(Client(server.url), system="Be kind.")
    assert "".join(talk.ask(UserMessage("one"))) == "one"
    assert (talk.last_stats.tokens, talk.last_stats.finish) == (2, "stop")
    assert "".join(talk.ask(UserMessage("two"))) == "two"
    assert server.daemon.ingress.calls[-1][1] == (
        Message("system", "Be kind."),
        Message("user", "one"),
        Message("assistant", "one"),
        Message("user", "two"),
    )
    talk.clear_history()
    list(talk.ask(UserMessage("three")))
    assert server.daemon.ingress.calls[-1][1] == (
        Message("system", "Be kind."),
        Message("user", "three"),
    )


def test_closing_a_stream_cancels_it_and_keeps_partial_output_in_history(
    server: LiveServer,
) -> None:
    server.daemon.ingress.scripts.append([Delta("so", 1), trio.Event()])
    talk = Conversation(Client(server.url))
    with closing(talk.ask(UserMessage("one"))) as pieces:
        assert next(pieces) == "so"
    assert server.daemon.ingress.answers[0].cancelled
    list(talk.ask(UserMessage("two")))
    assert [m.content for m in server.daemon.ingress.calls[-1][1]] == ["one", "so", "two"]


class Terminal:
    """A person at `pxd run`."""

    def __init__(self, *arguments: str) -> None:
        self._primary, secondary = pty.openpty()
        self.process = subprocess.Popen(
            command(*arguments),
            stdin=secondary,
            stdout=secondary,
            stderr=secondary,
            start_new_session=True,
            env={
                **os.environ,
                "TERM": "xterm",
                "COLUMNS": "80",
                "LINES": "24",
                "PROMPT_TOOLKIT_NO_CPR": "1",
            },
        )
        os.close(secondary)
        self.shown = ""

    def expect(self, text: str) -> None:
        """Wait until `text` is shown; forget what came before it."""
        deadline = time.monotonic() + DEADLINE_S
        while text not in self.shown:
            ready, _, _ = select.select([self._primary], [], [], deadline - time.monotonic())
            assert ready, f"{text!r} did not appear after {self.shown!r}"
            self.shown += os.read(self._primary, 65536).decode()
        self.shown = self.shown.partition(text)[2]

    def type(self, text: str) -> None:
        os.write(self._primary, text.encode())

    def interrupt(self) -> None:
        self.process.send_signal(signal.SIGINT)

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        os.close(self._primary)


@pytest.fixture
def terminal(server: LiveServer) -> Iterator[Terminal]:
    with closing(Terminal("run", "--node", server.url)) as terminal:
        yield terminal


def first_answer(server: LiveServer) -> FakeAnswer:
    deadline = time.monotonic() + DEADLINE_S
    while not server.daemon.ingress.answers:
        assert time.monotonic() < deadline
        threading.Event().wait(0.01)
    return server.daemon.ingress.answers[0]


def test_interactive_run_handles_ctrl_c_clear_errors_and_images(
    server: LiveServer, terminal: Terminal, photo: Path
) -> None:
    server.daemon.ingress.scripts.append([Delta("The beginning", 1), trio.Event()])
    terminal.expect("demo (loaded)")
    terminal.expect("> ")
    terminal.type("tell me\n")
    terminal.expect("The beginning")
    terminal.interrupt()
    terminal.expect("(stopped)")
    assert first_answer(server).cancelled
    terminal.expect("> ")
    terminal.type("hello there\n")
    terminal.expect("3 tokens")
    terminal.expect("> ")
    terminal.type("/clear\n")
    terminal.expect("a new conversation.")
    terminal.expect("> ")
    server.daemon.ingress.scripts.append([GenerationFailed("all heads are gone")])
    terminal.type("again\n")
    terminal.expect("all heads are gone")
    terminal.expect("> ")
    terminal.type(f"/image {photo}\n")
    terminal.expect("demo cannot see images")
    terminal.expect("> ")
    models = server.daemon.cluster.models
    models[0] = msgspec.structs.replace(models[0], capabilities=["completion", "vision"])
    for message in ("who", "why"):
        terminal.type(f"{message}\n")
        terminal.expect("tokens")
        terminal.expect("> ")
    assert images_sent(server) == [("who", [photo.read_bytes()]), ("who", []), ("why", [])]
    terminal.type("\x04")
    assert terminal.process.wait(DEADLINE_S) == 0
    assert [m.content for m in server.daemon.ingress.calls[1][1]] == [
        *("tell me", "The beginning", "hello there"),
    ]
    assert [m.content for m in server.daemon.ingress.calls[2][1]] == ["again"]


def test_multiline_paste_is_one_message_and_slash_commands_are_not_sent(
    server: LiveServer, terminal: Terminal, default_instance: Path, tmp_path: Path
) -> None:
    terminal.expect("> ")
    terminal.type("\x03")
    terminal.expect("Ctrl-D to exit")
    terminal.expect("> ")
    terminal.type("\x1b[200~one\ntwo\x1b[201~")
    terminal.type("\r")
    terminal.expect("tokens")
    terminal.expect("> ")
    terminal.type("/system Be kind.\r")
    terminal.expect("System prompt set")
    terminal.expect("> ")
    terminal.type("/set parameter num_ctx 4096\r")
    terminal.expect("--context")
    terminal.expect("> ")
    terminal.type("/set nothink\r")
    terminal.expect("Thinking set to off")
    terminal.expect("> ")
    terminal.type("/model other\r")
    terminal.expect("Available: demo")
    terminal.expect("> ")
    terminal.type('"""/etc/hosts?\rNo."""\r')
    terminal.expect("tokens")
    terminal.expect("> ")
    terminal.type(f"/save {tmp_path}/said.md\r")
    terminal.expect("Saved as")
    terminal.expect("> ")
    terminal.type("/bye\r")
    assert terminal.process.wait(DEADLINE_S) == 0
    asked = [message.content for message in server.daemon.ingress.calls[-1][1]]
    assert server.daemon.ingress.calls[-1][2].template_options["enable_thinking"] is False
    assert asked == ["Be kind.", "one\ntwo", "one\ntwo", "/etc/hosts?\nNo."]
    assert "## user\n\none\ntwo\n" in (tmp_path / "said.md").read_text()
    history = default_instance / "chat_history"
    assert "+one\n+two\n" in history.read_text()
    assert history.stat().st_mode & 0o777 == 0o600


def test_ctrl_c_stops_waiting_for_a_loading_model(server: LiveServer, terminal: Terminal) -> None:
    server.daemon.ingress.refusals += [NotReady("ben is loading")] * 1000
    terminal.expect("> ")
    terminal.type("hi\n")
    terminal.expect("waiting: ben is loading")
    terminal.interrupt()
    terminal.expect("(stopped)")


def test_interactive_run_exits_1_if_it_cannot_connect(server: LiveServer) -> None:
    server.__exit__()
    with closing(Terminal("run", "--node", server.url)) as terminal:
        terminal.expect("cannot connect")
        assert terminal.process.wait(DEADLINE_S) == 1


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
def test_piped_text_is_decoded_and_keeps_its_indentation(server, encoding):
    text = "    # Viele Grüße aus Köln\r\n    pass\r\n"
    result = pxd("run", "--node", server.url, stdin=text.encode(encoding))
    assert server.daemon.ingress.calls[-1][1][0].content == "    # Viele Grüße aus Köln\n    pass"
    assert ("was read as Windows-1252" in result.stderr) == (encoding == "cp1252")


def test_piped_text_is_read_by_the_locale_or_in_the_named_encoding(server, monkeypatch):
    def read(*options):
        result = pxd("run", "--node", server.url, *options, stdin=text.encode("cp1250"))
        return server.daemon.ingress.calls[-1][1][0].content, " ".join(result.stderr.split())

    text = "Proszę o fakturę z Łodzi."
    assert read("--encoding", "windows-1250") == (text, "")
    monkeypatch.setenv("LANG", "pl_PL.UTF-8")
    content, notice = read()
    assert content == text
    assert "--encoding" in notice
    assert "line 1 is not valid utf-8" in read("--encoding", "utf-8")[1]
    assert "'rot13' is unknown" in read("--encoding", "rot13")[1]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "cp1252"])
def test_system_prompt_from_a_file_is_decoded(server, encoding):
    argument = "Viele Grüße aus Köln\r".encode(encoding).decode(errors="surrogateescape")
    pxd("run", "--node", server.url, "--system", argument, stdin="hello")
    assert server.daemon.ingress.calls[-1][1][0] == Message("system", "Viele Grüße aus Köln")
