"""Runs a model's tokenizer and chat template: the process `python -m pxd.models.chat_worker FD`.

It answers each command from the socket FD with one reply, in order, and lives exactly as long as
the daemon holds the other end.
"""

import logging
import signal
import socket
import sys
from pathlib import Path
from typing import Any

import msgspec

from pxd.executors.worker_socket import FrameSocket, exit_with_parent, limit_time
from pxd.lean_imports import index_transformers, without_torch
from pxd.models.chat import ChatTokenizer, OptionRefused, PromptTooLong
from pxd.models.conversation import Constraint, Message, Tool
from pxd.models.detokenizer import Vocabulary
from pxd.models.errors import ModelError
from pxd.models.grammars import Calls, write_grammar
from pxd.models.probes import Probes
from pxd.models.schemas import violation
from pxd.wire import Limits

log = logging.getLogger("pxd.models.chat_worker")

LIMITS = Limits(header=128 << 20, body=0)
"""A request of 16 MiB can grow to a few times that size here, and large vocabularies take several
MiB."""

REASON_CHARACTERS = 2000


LOAD_S, CHAT_S = 60, 10
CHARACTERS_PER_S = 250_000
"""Long chats get another second of processor time for every this many characters."""


class LoadTokenizer(msgspec.Struct, frozen=True, tag="load"):
    """See `ChatTokenizer.load`."""

    path: str
    run_code: bool = False


class Encode(msgspec.Struct, frozen=True, tag="encode"):
    """See `ChatTokenizer.encode_chat`, and `encode_text` for a text."""

    prompt: tuple[Message, ...] | str
    options: dict[str, Any]
    most: int
    tools: tuple[Tool, ...] = ()
    whole: bool = False


class WriteGrammar(msgspec.Struct, frozen=True, tag="write-grammar"):
    """See `pxd.models.grammars.write_grammar`."""

    constraint: Constraint | None
    calls: Calls | None
    thinks: bool
    chat: bool


class Validate(msgspec.Struct, frozen=True, tag="validate"):
    """See `pxd.models.schemas.violation`."""

    schema: str
    text: str


class ReadProbes(msgspec.Struct, frozen=True, tag="read-probes"):
    pass


class Loaded(msgspec.Struct, frozen=True, tag="loaded"):
    vocabulary: Vocabulary


class Encoded(msgspec.Struct, frozen=True, tag="encoded"):
    tokens: list[int]


class Written(msgspec.Struct, frozen=True, tag="written"):
    grammar: bytes


class Valid(msgspec.Struct, frozen=True, tag="valid"):
    pass


class Probed(msgspec.Struct, frozen=True, tag="probed"):
    probes: Probes


class TooLong(msgspec.Struct, frozen=True, tag="too-long"):
    tokens: int


class Refused(msgspec.Struct, frozen=True, tag="refused"):
    reason: str
    options: bool = False


Command = LoadTokenizer | Encode | WriteGrammar | Validate | ReadProbes
Reply = Loaded | Encoded | Written | Valid | Probed | TooLong | Refused

command_decoder: msgspec.msgpack.Decoder[Command] = msgspec.msgpack.Decoder(Command)
reply_decoder: msgspec.msgpack.Decoder[Reply] = msgspec.msgpack.Decoder(Reply)


class Worker:
    def __init__(self) -> None:
        self._tokenizer: ChatTokenizer | None = None

    def answer(self, command: Command) -> Reply:
        """Answer a command. Never raises because of what a model or a chat contains."""
        try:
            return self._carry_out(command)
        except PromptTooLong as error:
            return TooLong(error.tokens)
        except ModelError as error:
            return Refused(str(error)[:REASON_CHARACTERS], isinstance(error, OptionRefused))
        except Exception as error:
            log.exception("%s failed", type(command).__name__)
            return Refused(f"{type(error).__name__}: {error}"[:REASON_CHARACTERS])

    def _carry_out(self, command: Command) -> Reply:
        if isinstance(command, LoadTokenizer):
            limit_time(LOAD_S)
            self._tokenizer = ChatTokenizer.load(Path(command.path), run_code=command.run_code)
            return Loaded(self._tokenizer.vocabulary)
        if self._tokenizer is None:
            raise ModelError("no tokenizer is loaded")
        if isinstance(command, ReadProbes):
            limit_time(CHAT_S)
            return Probed(self._tokenizer.probes())
        if isinstance(command, Validate):
            limit_time(CHAT_S)
            wrong = violation(command.schema, command.text)
            return Refused(wrong[:REASON_CHARACTERS]) if wrong else Valid()
        if isinstance(command, WriteGrammar):
            limit_time(CHAT_S)
            vocabulary = self._tokenizer.vocabulary
            if not command.chat:
                vocabulary = vocabulary.without_chat()
            return Written(
                write_grammar(vocabulary, command.constraint, command.calls, thinks=command.thinks)
            )
        length = len(msgspec.msgpack.encode(command))
        limit_time(CHAT_S + length // CHARACTERS_PER_S)
        prompt, most = command.prompt, command.most
        if isinstance(prompt, str):
            return Encoded(self._tokenizer.encode_text(prompt, most, whole=command.whole))
        chat = self._tokenizer.encode_chat(prompt, command.options, most, command.tools)
        return Encoded(chat)


def main(descriptor: int) -> None:
    # Ctrl-C reaches the whole terminal group, but only the daemon decides what to do.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    logging.basicConfig(stream=sys.stderr, level=logging.INFO, format="%(levelname)s %(message)s")
    without_torch()
    index_transformers()
    connection = socket.socket(fileno=descriptor)
    exit_with_parent(connection)
    frames, worker = FrameSocket(connection, command_decoder, LIMITS), Worker()
    try:
        while True:
            frames.send(worker.answer(frames.receive()[0]))
    except (EOFError, ConnectionError):
        return


if __name__ == "__main__":
    main(int(sys.argv[1]))
