"""Parses the requests to /tokenize, /detokenize and /apply-template.

vLLM and llama-server name the same things differently, so one route can serve the clients of both:

    vLLM                            llama-server
    prompt                          content
    add_special_tokens (true)       add_special (false)
    return_token_strs               with_pieces
"""

from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from pxd.api.dialects import chat_completions
from pxd.api.parsing.fields import decode_body, first_not_none
from pxd.api.parsing.unsupported_fields import unsupported_parameter_error
from pxd.bounds import DECODE_ERRORS, MAX_CONTEXT, Name, TokenId
from pxd.chat.tokenization.chat_worker import Tokenize
from pxd.serving.requests.generation import Generation, InvalidRequest, Message, as_chat
from pxd.serving.requests.inputs.omitted_images import list_images


class _TokenizeFields(msgspec.Struct, kw_only=True):
    model: Name | None = None
    prompt: str | None = None
    content: str | Annotated[list[str | TokenId], Meta(max_length=MAX_CONTEXT)] | None = None
    add_special_tokens: bool | None = None
    add_special: bool | None = None
    parse_special: bool | None = None
    return_token_strs: bool | None = None
    with_pieces: bool | None = None


class _ChatFields(msgspec.Struct, kw_only=True):
    add_generation_prompt: bool | None = None
    continue_final_message: bool | None = None


class DetokenizeRequest(msgspec.Struct, kw_only=True):
    tokens: Annotated[list[TokenId], Meta(max_length=MAX_CONTEXT)]
    model: Name | None = None
    skip_special_tokens: bool | None = None


class TemplateRequest(NamedTuple):
    model: str | None
    messages: tuple[Message, ...]
    generation: Generation
    add_generation_prompt: bool | None
    """See `ChatTokenizer.render_chat`."""


class TokenizeRequest(NamedTuple):
    model: str | None
    source: Tokenize | TemplateRequest
    field: str
    """The field that holds the text."""
    with_names: bool
    with_pieces: bool


def parse_tokenize_request(body: bytes) -> TokenizeRequest:
    """Raises `InvalidRequest`."""
    fields = _split_fields(body)
    source: Tokenize | TemplateRequest
    if fields.get("messages") is not None:
        own = {name: fields.pop(name, None) for name in _TokenizeFields.__struct_fields__}
        request = decode_body(msgspec.json.encode(own), _TokenizeFields)
        _refuse_text_fields(request)
        source = parse_template_request(msgspec.json.encode(fields))
        field = "messages"
    else:
        request = decode_body(body, _TokenizeFields)
        source = _parse_text(request)
        field = "content" if request.prompt is None else "prompt"
    return TokenizeRequest(
        request.model or None,
        source,
        field,
        with_names=bool(request.return_token_strs),
        with_pieces=bool(request.with_pieces),
    )


def _parse_text(request: _TokenizeFields) -> Tokenize:
    text = first_not_none(request.prompt, request.content)
    if text is None:
        raise InvalidRequest("Send a text as `prompt` or `content`, or `messages`", param="prompt")
    if request.content not in (None, text):
        raise InvalidRequest("content: it differs from prompt; send only one", param="content")
    flags = {request.add_special_tokens, request.add_special} - {None}
    if len(flags) > 1:
        raise InvalidRequest(
            "add_special: it differs from add_special_tokens; send only one", param="add_special"
        )
    return Tokenize(
        [text] if isinstance(text, str) else list(text),
        add_special=bool(flags.pop()) if flags else request.prompt is not None,
        parse_special=request.parse_special is not False,
    )


def _refuse_text_fields(request: _TokenizeFields) -> None:
    for name in ("prompt", "content", "add_special_tokens", "add_special"):
        if getattr(request, name):
            raise unsupported_parameter_error(name, "it cannot be combined with `messages`")
    if request.parse_special is False:
        raise unsupported_parameter_error("parse_special", "a chat template has special tokens")


def parse_template_request(body: bytes) -> TemplateRequest:
    """Parse a chat as /v1/chat/completions does, but it may end in any way. Raises
    `InvalidRequest`."""
    fields = _split_fields(body)
    own = {name: fields.pop(name, None) for name in _ChatFields.__struct_fields__}
    ending = decode_body(msgspec.json.encode(own), _ChatFields)
    add_generation_prompt = ending.add_generation_prompt
    if ending.continue_final_message:
        fields |= own  # The chat's parser checks that there is a message to continue.
        add_generation_prompt = None
    elif ending.continue_final_message is False and add_generation_prompt is None:
        add_generation_prompt = True
    parsed, _ = chat_completions.parse_request(msgspec.json.encode(fields))
    messages = as_chat(parsed.prompts[0])
    if list_images(messages):
        raise unsupported_parameter_error(
            "messages", "this route takes no images; /v1/messages/count_tokens counts their tokens"
        )
    return TemplateRequest(parsed.model, messages, parsed.generation, add_generation_prompt)


def _split_fields(body: bytes) -> dict[str, msgspec.Raw | None]:
    """Return a body's fields without decoding them, and without those that are null."""
    try:
        fields = msgspec.json.decode(body, type=dict[str, msgspec.Raw])
    except DECODE_ERRORS as error:
        raise InvalidRequest(f"The request body is not a JSON object: {error}") from error
    return {name: raw for name, raw in fields.items() if raw != msgspec.Raw(b"null")}
