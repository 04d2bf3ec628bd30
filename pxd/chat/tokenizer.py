"""Converts chats to token ids and back to text, with the model's tokenizer and chat template."""

import inspect
import logging
import os
from collections.abc import Mapping, Sequence
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from pxd.chat.conversation import Message, TextPair, Tool
from pxd.chat.detokenizer import Vocabulary
from pxd.chat.embedding_inputs import (
    CHARACTERS_PER_TOKEN,
    CUT_MARGIN_TOKENS,
    InputTokens,
    encode_input,
)
from pxd.chat.image_marks import MARK, with_marks
from pxd.chat.image_tokens import PromptImages, expand_images
from pxd.chat.infill import InfillEncoder
from pxd.chat.probes import ProbePrompts, probes_of
from pxd.chat.reasoning import THINK, WRAP_UP, markers_of
from pxd.chat.templates import (
    PLAIN_STOPS,
    ChatTemplate,
    Render,
    plain_template,
    python_template,
)
from pxd.chat.token_pieces import decode_each, pieces_of
from pxd.chat.tokenizer_settings import safe_options
from pxd.chat.tool_formats import GENERIC
from pxd.models.config import ModelConfig, Modelfile, read_json
from pxd.models.errors import ModelError
from pxd.models.gguf.directory import is_gguf
from pxd.models.infill_templates import infill_template
from pxd.models.manifest import TOKENIZERS
from pxd.models.pooling import read_embedding
from pxd.models.template_files import DEFAULT, read_templates
from pxd.patches import accept_llama_cpp_templates, index_transformers
from pxd.weights.safetensors import check_pointer
from pxd.wire import ImageSpan

if TYPE_CHECKING:
    from pxd.chat.gguf_images import GgufImageProcessor
    from pxd.chat.image_processor import ModelImageProcessor

log = logging.getLogger("pxd.models")

_BESIDE = ("*.json", "*.jinja", "merges.txt")

MAX_TOKENS = 1 << 24


def check_tokenizer(path: Path) -> None:
    """Raises `ModelError` if a model directory has no tokenizer, or only pointers to one.

    For some models, transformers would make up an empty one.
    """
    for file in (each for pattern in (*TOKENIZERS, *_BESIDE) for each in path.glob(pattern)):
        check_pointer(file)
    if not is_gguf(path) and not any(any(path.glob(pattern)) for pattern in TOKENIZERS):
        raise ModelError(
            f"{path} has no tokenizer; copy tokenizer.json and tokenizer_config.json there from "
            "the original model"
        )


def has_code(path: Path) -> bool:
    """Whether a model has remote code for its tokenizer. Raises `ModelError`."""
    config = path / "tokenizer_config.json"
    found = read_json(config).get("auto_map") if config.is_file() else None
    return isinstance(found, list) or (isinstance(found, dict) and "AutoTokenizer" in found)


class OptionRefused(ModelError):
    """A template option that requests may not set, or that the template cannot use."""


class PromptTooLong(ModelError):
    """The prompt has `tokens` tokens. Of one that is far too long, only a part is counted."""

    def __init__(self, tokens: int) -> None:
        super().__init__(f"the conversation has at least {tokens} tokens")
        self.tokens = tokens


class ChatTokenizer:
    """A model's tokenizer and chat template; `render` replaces the tokenizer's own template.

    Both are untrusted and may take any time and memory, so the daemon runs them in
    `pxd.chat.chat_worker`.
    """

    def __init__(
        self,
        tokenizer: Any,
        eos: tuple[int, ...] = (),
        *more: Any,
        render: Render | None = None,
        modelfile: Modelfile | None = None,
        infill: str = "",
        image_template: str = "",
    ) -> None:
        """`eos` and `more` are fields of `Vocabulary`. `infill` is the template for
        fill-in-the-middle, and `image_template` that for chats with images, if it is another one.
        Raises `ModelError`."""
        self._image_source = image_template
        self._tokenizer = tokenizer
        self._modelfile = modelfile or Modelfile()
        self._is_plain = render is None and not tokenizer.chat_template
        self._render = plain_template if self._is_plain else render
        pieces = pieces_of(tokenizer)
        added = tokenizer.added_tokens_decoder
        [first] = decode_each(tokenizer, [[_spaced(pieces)]])
        self.base_vocabulary = Vocabulary(
            pieces,
            self._is_plain or not first.startswith(" "),
            markers_of(tokenizer),
            GENERIC,
            eos,
            PLAIN_STOPS if self._is_plain else (),
            tuple(token for token, each in added.items() if each.special),
            *more,
        )
        self.base_vocabulary = msgspec.structs.replace(
            self.base_vocabulary,
            knows_effort=render is None and "reasoning_effort" in str(tokenizer.chat_template),
            wrap_up=tuple(self._encode(WRAP_UP, MAX_TOKENS)),
        )
        if self._is_plain and not self._modelfile.has_template:
            self.base_vocabulary = msgspec.structs.replace(
                self.base_vocabulary, has_chat_template=False
            )
        self._infill = (
            InfillEncoder(tokenizer, infill, self.base_vocabulary.piece) if infill else None
        )
        if self._infill:
            ends = tuple(dict.fromkeys((*eos, *self._infill.ends)))
            self.base_vocabulary = msgspec.structs.replace(self.base_vocabulary, infill_eos=ends)

    @cached_property
    def vocabulary(self) -> Vocabulary:
        """`base_vocabulary` with the formats of reasoning and calls. This runs the template."""
        template = self._template
        end = (template.markers or THINK).end
        return msgspec.structs.replace(
            self.base_vocabulary,
            markers=template.markers,
            tool_format=template.tool_format,
            end_of_reasoning=tuple(self._encode(f"\n{end}", MAX_TOKENS)),
        )

    @classmethod
    def load(cls, path: Path, *, run_code: bool = False) -> "ChatTokenizer":
        """Load from a model directory, which may take seconds. `run_code` lets a tokenizer that is
        remote code do anything. Raises `ModelError`."""
        config = ModelConfig.read(path)
        tokenizer = _load_tokenizer(path, run_code=run_code)
        if templates := read_templates(path):
            tokenizer.chat_template = templates if len(templates) > 1 else templates[DEFAULT]
        own = tokenizer.eos_token_id
        eos = dict.fromkeys([*config.eos, *([own] if isinstance(own, int) else [])])
        render = python_template(tokenizer.init_kwargs.get("chat_template_type"))
        embedding = read_embedding(path)
        more = (*config.sampling, *config.penalties, embedding, config.defaults)
        # Some tokenizers add FIM tokens for which their models have no embeddings.
        added, size = tokenizer.added_tokens_decoder.items(), config.vocabulary or MAX_TOKENS
        usable = {each.content for token, each in added if token < size}
        infill = infill_template(usable, config.infill_template)
        for_images = read_templates(path, for_images=True) if "vision_config" in config.raw else {}
        ours = cls(
            tokenizer,
            tuple(eos),
            *more,
            render=render,
            modelfile=config.modelfile,
            infill=infill,
            image_template="" if for_images == templates else for_images.get(DEFAULT, ""),
        )
        if not ours.base_vocabulary.has_chat_template and not embedding.encoder:
            log.warning(
                "%s has no chat template: chats are written as plain dialogues; if it is a chat "
                "model, put its chat_template.jinja beside config.json",
                path,
            )
        return ours

    def probes(self) -> ProbePrompts:
        """Prompts to test the model with. Raises `ModelError` if chats cannot be encoded."""
        if self.base_vocabulary.embedding.encoder:
            return ProbePrompts((), ())
        return probes_of(self._tokenizer, self._encode_chat)

    def encode_input(self, text: str | TextPair, max_tokens: int, *, truncate: bool) -> InputTokens:
        """Token ids of a text to embed, or of a pair to rerank. Raises `ModelError`."""
        lowercase = self.base_vocabulary.embedding.lowercases
        found = encode_input(
            self._tokenizer, text, max_tokens, truncate=truncate, lowercase=lowercase
        )
        if len(found.tokens) > max_tokens:
            raise PromptTooLong(len(found.tokens))
        return found

    def encode_chat(
        self,
        messages: Sequence[Message],
        options: Mapping[str, Any] | None = None,
        max_tokens: int = MAX_TOKENS,
        tools: Sequence[Tool] = (),
    ) -> list[int]:
        """Token ids of the templated chat, up to where the assistant's response begins. If the last
        message is the assistant's, the model continues it.

        `options` are variables of the template. Raises `OptionRefused` for options that are not
        allowed, `PromptTooLong` for more than `max_tokens` tokens, and `ModelError` if the template
        refuses the messages.
        """
        if self._is_plain and self._modelfile.has_template:
            raise ModelError(
                "this model's only chat template is the TEMPLATE of its Modelfile, which pxd does "
                "not run; send a raw prompt, or pull a GGUF file that has a Jinja chat template"
            )
        return self._encode_chat(messages, options, max_tokens, tools)

    def _encode_chat(
        self,
        messages: Sequence[Message],
        options: Mapping[str, Any] | None = None,
        max_tokens: int = MAX_TOKENS,
        tools: Sequence[Tool] = (),
    ) -> list[int]:
        text = self._write(self._template, messages, options or {}, tools)
        # Templates write special tokens at the beginning themselves.
        return (
            self.encode_text(text, max_tokens) if self._is_plain else self._encode(text, max_tokens)
        )

    def encode_with_images(
        self,
        messages: Sequence[Message],
        images: PromptImages,
        options: Mapping[str, Any],
        max_tokens: int = MAX_TOKENS,
        tools: Sequence[Tool] = (),
    ) -> tuple[list[int], tuple[ImageSpan, ...]]:
        """Like `encode_chat`, for messages with at least one image; also returns the spans."""
        if self._is_plain or self._render is not None:
            raise ModelError(
                "images need the Jinja chat template of the original model; put its "
                "chat_template.jinja beside config.json, and use no other template"
            )
        template = self._image_template
        template.placeholder = images[0][1].placeholder
        text = self._write(template, with_marks(messages), options, tools)
        return expand_images(text, images, partial(self._encode, max_tokens=max_tokens))

    def image_processor(self, path: Path) -> "ModelImageProcessor | GgufImageProcessor":
        """The processor of the model in `path`. Raises `ModelError`."""
        # Not at the top: the daemon imports this module, and never decodes an image.
        from pxd.chat.gguf_images import GgufImageProcessor
        from pxd.chat.image_processor import ModelImageProcessor

        if is_gguf(path):
            return GgufImageProcessor(path, partial(self._encode, max_tokens=MAX_TOKENS))
        return ModelImageProcessor(path, self._tokenizer)

    def _write(
        self,
        template: ChatTemplate,
        messages: Sequence[Message],
        options: Mapping[str, Any],
        tools: Sequence[Tool],
    ) -> str:
        begun = ""
        self._check_options(options)
        if messages[-1].role == "assistant" and len(messages) > 1 and not messages[-1].calls:
            *messages, last = messages
            if MARK.search(begun := last.content):
                raise ModelError(
                    "the model continues the last message, which is the assistant's, so that "
                    "cannot have images; put them in a user message"
                )
            # Content that has begun comes after any reasoning.
            options = {**options, "enable_thinking": False, "thinking": False}
        from jinja2 import TemplateError

        try:
            text = template.write(_with_modelfile(self._modelfile, messages), options, tools)
        except ModelError:
            raise
        except Exception as error:
            if options and not isinstance(error, TemplateError):
                # Templates expect values of certain types, but clients may send any.
                raise OptionRefused(
                    f"the model's chat template cannot use these options: {error}"
                ) from error
            raise ModelError(
                f"the model's chat template rejects this conversation: {error}"
            ) from error
        return self._before_content(text) + begun if begun else text

    def _before_content(self, text: str) -> str:
        """Let a prompt end where the content begins, after any reasoning."""
        if self.vocabulary.markers is None:
            return text
        begin, end, plain, after = self.vocabulary.markers
        if text.rstrip().endswith(begin):
            # This template opens the reasoning whatever the options say.
            return text + end + (after or "\n\n")
        return text.removesuffix(plain) + plain

    def encode_text(self, text: str, max_tokens: int = MAX_TOKENS) -> list[int]:
        """Token ids of a text that the model is to continue, after the special tokens with which
        its texts begin. Raises `PromptTooLong`."""
        ids = self._encode(text, max_tokens, special=True)
        end = self._tokenizer.eos_token_id
        # Some tokenizers append an end-of-text token.
        appended = len(ids) > 1 and ids[-1] == end and not text.endswith(self._tokenizer.eos_token)
        return ids[:-1] if appended else ids

    def encode_infill(self, prefix: str, suffix: str, max_tokens: int = MAX_TOKENS) -> list[int]:
        """Token ids of the prompt for the text between `prefix` and `suffix`. Raises
        `PromptTooLong`, and `ModelError` if the model cannot fill in."""
        if self._infill is None:
            raise ModelError("the model has no tokens for fill-in-the-middle")
        ids: list[int] = []
        # The encoder's few tokens before a text do not count.
        encode = partial(self._encode, max_tokens=max_tokens + CUT_MARGIN_TOKENS)
        for run in self._infill.encode(prefix, suffix, encode):
            ids += run
            if len(ids) > max_tokens:
                raise PromptTooLong(len(ids))
        return ids

    def _encode(self, text: str, max_tokens: int, *, special: bool = False) -> list[int]:
        """Encode a long text's beginning first, so that one far too long is not read whole."""
        end = CHARACTERS_PER_TOKEN * (max_tokens + CUT_MARGIN_TOKENS)
        while True:
            ids = list(self._tokenizer.encode(text[:end], add_special_tokens=special))
            if end >= len(text):
                break
            # Only tokens near the cut differ from those of the whole text.
            if len(ids) - CUT_MARGIN_TOKENS > max_tokens:
                raise PromptTooLong(len(ids) - CUT_MARGIN_TOKENS)
            end *= 4
        if len(ids) > max_tokens:
            raise PromptTooLong(len(ids))
        return ids

    @cached_property
    def _template(self) -> ChatTemplate:
        if self._render is not None:
            return self._learn(self._render, "")
        return self._jinja(None)

    @cached_property
    def _image_template(self) -> ChatTemplate:
        return self._jinja(self._image_source) if self._image_source else self._template

    def _jinja(self, source: str | None) -> ChatTemplate:
        """None is the tokenizer's own."""
        render = partial(self._tokenizer.apply_chat_template, tokenize=False, chat_template=source)
        accept_llama_cpp_templates()
        text = source or self._tokenizer.chat_template
        return self._learn(render, "".join(text.values()) if isinstance(text, dict) else text)

    def _learn(self, render: Render, source: str) -> ChatTemplate:
        base = self.base_vocabulary
        eos = [base.piece(token).decode(errors="replace") for token in base.eos]
        return ChatTemplate(
            render,
            source,
            eos=list(filter(None, [*eos, self._tokenizer.eos_token])),
            added_tokens={token.content for token in self._tokenizer.added_tokens_decoder.values()},
            markers=base.markers,
        )

    def _check_options(self, options: Mapping[str, Any]) -> None:
        # These include `chat_template`: clients must not choose which template runs here.
        taken = {*inspect.signature(self._tokenizer.apply_chat_template).parameters, "messages"}
        for name in options:
            if name in taken or not name.isidentifier():
                raise OptionRefused(f"{name[:64]!r} cannot be set by a request")


def _spaced(pieces: list[bytes | None]) -> int:
    """A token that begins with a space; token 0 if there is none."""
    spaced = (token for token, piece in enumerate(pieces) if piece and piece[:1] == b" ")
    return next(spaced, 0)


def _load_tokenizer(path: Path, *, run_code: bool) -> Any:
    check_tokenizer(path)
    if has_code(path) and not run_code and not (path / "tokenizer.json").is_file():
        # For some models, transformers would make up another one.
        raise ModelError(
            f"the tokenizer in {path} is custom code, which is not allowed to run here"
        )
    # Without this, the import warns about frameworks that are not needed here.
    os.environ.setdefault("TRANSFORMERS_VERBOSITY", "error")
    if is_gguf(path):
        return _load_from_gguf(path)
    from huggingface_hub.errors import StrictDataclassError
    from transformers import AutoTokenizer, PreTrainedConfig

    safe = safe_options(path)

    def load(**options: Any) -> Any:
        return AutoTokenizer.from_pretrained(
            str(path), trust_remote_code=run_code, local_files_only=True, **safe, **options
        )

    try:
        try:
            return load()
        except StrictDataclassError:
            # transformers rejects the model's configuration, but the tokenizer may still load.
            return load(config=PreTrainedConfig.from_pretrained(str(path), local_files_only=True))
    except Exception as error:
        # Tokenizers from any maker run here, and a bad one must not end the daemon.
        text = " ".join(str(error).split())
        raise ModelError(
            f"the tokenizer in {path} cannot be loaded; pull it again or copy the original "
            f"model's tokenizer there: {text}"
        ) from error


def _load_from_gguf(path: Path) -> Any:
    index_transformers()  # llama.cpp's executor has not done that.
    from pxd.chat.gguf_tokenizer import load_gguf_tokenizer

    try:
        return load_gguf_tokenizer(path)
    except Exception as error:
        why = error if isinstance(error, ModelError) else f"it is damaged: {error!r:.300}"
        raise ModelError(f"the tokenizer in its GGUF file cannot be loaded: {why}") from error


def _with_modelfile(modelfile: Modelfile, chat: Sequence[Message]) -> list[Message]:
    """Put a Modelfile's messages before a chat, and its system message unless the chat has one."""
    preset = [Message(each.role, each.content) for each in modelfile.messages]
    if chat[0].role in ("system", "developer"):
        return [chat[0], *preset, *chat[1:]]
    return [*([Message("system", modelfile.system)] if modelfile.system else []), *preset, *chat]
