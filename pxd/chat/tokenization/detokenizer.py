"""Turns output token ids into text, with a table made from the model's tokenizer.

The daemon uses only this table: full tokenizers are untrusted and run in
`pxd.chat.tokenization.chat_worker`.
"""

import codecs
from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate

import msgspec

from pxd.chat.conversation import Tool
from pxd.chat.output_parser import OutputParser
from pxd.chat.reasoning import THINK, ReasoningMarkers
from pxd.chat.tools.tool_formats import GENERIC_FORMAT, ToolCallFormat
from pxd.models.config import ModelConfig, Modelfile, RequestDefaults
from pxd.models.pooling import EmbeddingConfig

_MAX_MARKER_TOKENS = 64
"""How many tokens at the end of a prompt can hold the longest reasoning marker."""


class Vocabulary(msgspec.Struct, frozen=True):
    """What the daemon needs to know of a model's tokenizer and chat template.

    The sampling fields and `defaults` are the model's defaults for requests that set none.

    Attributes:
        pieces: The bytes that each token id adds to a text, or None for an unused id.
        strips_leading_space: Whether a leading space is removed from the output.
        markers: The texts around the model's reasoning; None if it does not reason.
        eos: The ids that end the output.
        stops: The strings that end the output of a chat.
        control: The ids that never stand for text, such as those around messages.
    """

    pieces: list[bytes | None]
    strips_leading_space: bool = False
    markers: ReasoningMarkers | None = None
    tool_format: ToolCallFormat = GENERIC_FORMAT
    eos: tuple[int, ...] = ()
    stops: tuple[str, ...] = ()
    control: tuple[int, ...] = ()
    temperature: float | None = None
    top_p: float = 1.0
    top_k: int = 0
    min_p: float = 0.0
    repetition_penalty: float = 1.0
    presence_penalty: float | None = None
    frequency_penalty: float | None = None
    penalty_window: int | None = None
    names_penalty_window: bool = True
    """False if the window is only llama.cpp's default, for the model's own repetition penalty."""
    embedding: EmbeddingConfig = EmbeddingConfig()
    defaults: RequestDefaults = RequestDefaults()
    modelfile: Modelfile = Modelfile()
    infill_eos: tuple[int, ...] = ()
    """The ids that end a fill-in-the-middle completion; empty if the model cannot fill in."""
    has_chat_template: bool = True
    supports_reasoning_effort: bool = False
    """Whether the chat template reads `reasoning_effort`."""
    end_of_reasoning: tuple[int, ...] = ()
    """The ids of the marker that ends reasoning."""
    wrap_up: tuple[int, ...] = ()
    """The ids of a sentence that may precede that marker when reasoning is cut short."""
    continues_reasoning: bool = False
    """Set in one request's copy, if its chat ends with unfinished reasoning."""

    @property
    def message_ends(self) -> tuple[int, ...]:
        """The ids that close a prompt's messages: the EOS tokens, and gpt-oss's `<|end|>`."""
        harmony = [token for token in self.control if self.piece(token) == b"<|end|>"]
        return (*self.eos, *harmony)

    def with_defaults(self, config: ModelConfig) -> "Vocabulary":
        """Return a copy with the defaults for requests from `config`. Raises `ModelError`."""
        temperature, top_p, top_k, min_p = config.sampling
        repetition_penalty, penalty_window = config.penalties
        return msgspec.structs.replace(
            self,
            temperature=temperature,
            top_p=top_p,
            top_k=top_k,
            min_p=min_p,
            repetition_penalty=repetition_penalty,
            presence_penalty=config.settings.presence_penalty,
            frequency_penalty=config.settings.frequency_penalty,
            penalty_window=penalty_window,
            names_penalty_window="repeat_last_n" not in config.default_origins,
            defaults=config.defaults,
            modelfile=config.modelfile,
        )

    def cut_before(self, tokens: Sequence[int], stop: str) -> list[int]:
        """Return an output without the stop string that has ended it, which may begin within a
        token. What that token has before it is spelled with others."""
        text = b"".join(map(self.piece, tokens))
        ends = [0, *accumulate(len(self.piece(token)) for token in tokens)]
        # Its first occurrence that ends in the last token, which may hold it twice.
        start = text.find(stop.encode(), max(0, ends[-2] - len(stop.encode()) + 1))
        if start < 0 and (start := text.rfind(stop.encode())) < 0:
            return list(tokens)
        kept = list(tokens[: bisect_right(ends, start) - 1])
        rest = text[ends[len(kept)] : start]
        for _ in range(len(rest)):
            prefixes = (rest[:length] for length in range(len(rest), 0, -1))
            if piece := next((prefix for prefix in prefixes if prefix in self.pieces), b""):
                kept.append(self.pieces.index(piece))
                rest = rest.removeprefix(piece)
        return kept

    def has_token(self, token: int) -> bool:
        """Whether an id is in use."""
        return token < len(self.pieces) and self.pieces[token] is not None

    def piece(self, token: int) -> bytes:
        """Return the bytes that a token adds in the middle of a text; empty for an unknown id."""
        if token >= len(self.pieces):
            return b""
        return self.pieces[token] or b""

    def output_parser(self, prompt: Sequence[int], tools: Sequence[Tool] = ()) -> OutputParser:
        """Make a parser for the completion of `prompt`, which may end inside the reasoning."""
        return OutputParser(
            self.tool_format,
            tools,
            self.markers,
            starts_in_reasoning=self.ends_in_reasoning(prompt),
            continues_reasoning=self.continues_reasoning,
        )

    def ends_in_reasoning(self, prompt: Sequence[int]) -> bool:
        """Whether a prompt ends inside the reasoning."""
        if self.markers is None:
            return False
        if self.continues_reasoning:
            return True
        # Only the very end counts, because clients may write markers into their messages.
        end = (
            b"".join(map(self.piece, prompt[-_MAX_MARKER_TOKENS:]))
            .decode(errors="replace")
            .rstrip()
        )
        return end.endswith(self.markers.begin)

    def detokenizer(self) -> "Detokenizer":
        """Return a new detokenizer for one completion."""
        return Detokenizer(self)

    def with_think_tags(self) -> "Vocabulary":
        """Return a copy that recognizes `<think>` if the model has no reasoning markers.

        Use it only for parsing. In a grammar, `<think>` would let any model escape its schema.
        """
        return msgspec.structs.replace(self, markers=self.markers or THINK)

    def for_text_completion(self) -> "Vocabulary":
        """Return a copy for plain text completions, which keeps every character of the output."""
        return msgspec.structs.replace(
            self, strips_leading_space=False, markers=None, stops=(), tool_format=GENERIC_FORMAT
        )


class Detokenizer:
    """Detokenizes one sequence incrementally; returned text is final."""

    def __init__(self, vocabulary: Vocabulary) -> None:
        self._piece = vocabulary.piece
        self._should_strip_space = vocabulary.strips_leading_space
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")

    @property
    def has_partial_character(self) -> bool:
        """Whether the ids so far end with an unfinished character."""
        pending_bytes, _ = self._decoder.getstate()
        return bool(pending_bytes)

    def add(self, ids: Sequence[int]) -> str:
        """Return the text that is now certain; empty while a character is unfinished."""
        data = b"".join(map(self._piece, ids))
        if data and self._should_strip_space:
            data = data.removeprefix(b" ")
            self._should_strip_space = False  # only at the start of the output
        return self._decoder.decode(data)

    def finish(self) -> str:
        """Return the rest; no ids come after this."""
        return self._decoder.decode(b"", final=True)
