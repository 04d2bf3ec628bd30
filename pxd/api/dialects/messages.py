"""POST /v1/messages: Anthropic's dialect, which Claude Code speaks.

Anthropic's turns consist of content blocks: text, images, thinking, tool calls and their results.
Parsing flattens them into pxd's messages, and `MessagesFormatter` turns the output back into
blocks. Throughout, `param` is the path of a field, for errors: "messages[2].content".
"""

import re
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from pxd.api.dialects.base import (
    ApiDialect,
    ApiRequest,
    RequestParser,
    ResponseFormatter,
)
from pxd.api.dialects.messages_formatter import (
    THREAD_UNSUPPORTED,
    MessagesFormatter,
    TokenCountFormatter,
    format_error_body,
)
from pxd.api.parsing.attachments import (
    Attachment,
    file_attachment,
    image_attachment,
    refused_attachment,
)
from pxd.api.parsing.client_tools import ANTHROPIC_TOOLS, build_predefined_tool, skip_server_tools
from pxd.api.parsing.fields import EncodedFile, decode_body
from pxd.api.parsing.message_content import (
    MAX_MESSAGES,
    MISSING_SUMMARY,
    Piece,
    build_message,
    check_has_content,
    join_texts,
    reject_unsupported_part,
)
from pxd.api.parsing.response_format import build_json_constraint
from pxd.api.parsing.sampling_params import Count, StopString, parse_stop_strings
from pxd.api.parsing.thinking import ThinkingFields
from pxd.api.parsing.tool_choice import MAX_TOOLS, serialize_arguments
from pxd.api.parsing.tool_history import ToolHistory
from pxd.bounds import Name
from pxd.cluster.model_settings import MAX_STOPS, Probability
from pxd.serving.requests.generation import (
    Generation,
    InvalidRequest,
    Message,
    Sampling,
    Tool,
    ToolCall,
)

BILLING_HEADER_LINE = re.compile(r"\Ax-anthropic-billing-header:.*\n*")
"""The first line of Claude Code's system prompt, which changes with each request. Left in, it would
defeat prefix caching, and each turn would prefill the whole conversation.
"""

_MAX_NESTING = 8
_SERVER_TOOL_RESULT = re.compile(
    "(web_search|web_fetch|tool_search|advisor|(bash_|text_editor_)?code_execution)_tool_result"
)


class BlockSource(msgspec.Struct):
    """The source of an image or a document."""

    type: str = ""
    data: EncodedFile | None = None
    url: EncodedFile | None = None
    file_id: str | None = None
    content: "str | list[ContentBlock] | None" = None

    def __post_init__(self) -> None:
        # A text document's `data` is prompt text. Moving it makes it count toward the limit on
        # text.
        if self.type == "text" and self.data:
            self.content = self.data.take()


class ImageTransformations(msgspec.Struct):
    oversized_image: str | None = None


class ChangedTool(msgspec.Struct):
    """The tool that a block adds or removes: its name, or its whole definition."""

    type: str
    name: str = ""
    definition: "AnthropicTool | None" = None


class ContentBlock(msgspec.Struct):
    type: str = "text"
    text: str | None = None
    thinking: str = ""
    id: str = ""
    name: str = ""
    input: dict[str, Any] | None = None
    tool_use_id: str = ""
    tool_name: str = ""
    tool: ChangedTool | None = None
    tool_changes: "list[ContentBlock] | None" = None
    content: "str | list[ContentBlock] | dict[str, Any] | None" = None
    encrypted_content: str | None = None
    is_error: bool | None = None
    source: BlockSource | str | None = None
    transformations: ImageTransformations | None = None
    title: str | None = None
    context: str | None = None


Blocks = str | Annotated[list[ContentBlock], Meta(max_length=MAX_MESSAGES)]


class Turn(msgspec.Struct):
    role: Literal["user", "assistant", "system", "ctx", "msg"]
    """`ctx` and `msg` are Claude Code's own roles. They are treated as `user`."""
    content: Blocks


class AnthropicTool(msgspec.Struct):
    type: str | None = None
    name: str = ""
    description: str | None = None
    input_schema: dict[str, Any] | None = None
    input_examples: list[Any] | None = None
    strict: bool | None = None
    defer_loading: bool | None = None

    def to_tool(self) -> Tool | None:
        """Convert this tool; None if it does not run at the client. Raises `InvalidRequest`."""
        kind = self.type or "custom"
        predefined = [
            struct for prefix, struct in ANTHROPIC_TOOLS.items() if kind.startswith(prefix)
        ]
        if kind == "custom" or self.input_schema is not None:
            tool = Tool(self.name, self.description or "", self.input_schema or {})
        elif predefined:
            tool = build_predefined_tool(self.name, predefined[0])
        else:
            return None
        if not self.name:
            raise InvalidRequest(f"tools: one of type {kind[:64]!r} has no `name`", param="tools")
        examples = (
            f"Example: {serialize_arguments(example)}" for example in self.input_examples or ()
        )
        description = join_texts((tool.description, *examples))
        return Tool(tool.name, description, tool.parameters, bool(self.strict))


class AnthropicToolChoice(msgspec.Struct):
    type: Literal["auto", "any", "tool", "none"]
    name: str = ""
    disable_parallel_tool_use: bool = False


class OutputFormat(msgspec.Struct):
    type: Literal["json_schema"]
    schema: dict[str, Any]


class OutputConfig(msgspec.Struct):
    effort: str | None = None
    format: OutputFormat | None = None


class Thread(msgspec.Struct):
    previous_message_id: str | None = None


class CountRequest(ThinkingFields, kw_only=True):
    messages: Annotated[list[Turn], Meta(min_length=1, max_length=MAX_MESSAGES)]
    model: Name | None = None
    system: Blocks | None = None
    tools: Annotated[list[AnthropicTool], Meta(max_length=MAX_TOOLS)] | None = None
    tool_choice: AnthropicToolChoice | None = None
    output_config: OutputConfig | None = None
    thread: Thread | None = None


class MessagesRequest(CountRequest, kw_only=True):
    max_tokens: Annotated[int, Meta(ge=1)]
    temperature: Annotated[float, Meta(ge=0, le=1)] | None = None
    top_p: Probability | None = None
    top_k: Count | None = None
    stop_sequences: Annotated[list[StopString], Meta(max_length=MAX_STOPS)] | None = None
    output_format: OutputFormat | None = None
    stream: bool | None = None


def dialect() -> ApiDialect:
    routes: dict[str, RequestParser] = {
        "/v1/messages": parse_request,
        "/v1/messages/count_tokens": parse_count_request,
    }
    return ApiDialect(routes, "/v1/messages", format_error_body)


def parse_request(body: bytes) -> tuple[ApiRequest, ResponseFormatter]:
    """Parse a Messages request. Raises `InvalidRequest`."""
    request = decode_body(body, MessagesRequest, refuses_foreign=True)
    tool_choice = request.tool_choice
    config = request.output_config or OutputConfig()
    output_format = config.format or request.output_format
    chat, tools, must_call = _parse_conversation(request)
    generation = Generation(
        max_tokens=request.max_tokens,
        sampling=Sampling(
            temperature=request.temperature, top_p=request.top_p, top_k=request.top_k
        ),
        stop=parse_stop_strings(request.stop_sequences),
        tools=tools,
        must_call=must_call,
        one_call=bool(tool_choice and tool_choice.disable_parallel_tool_use),
        constraint=build_json_constraint(output_format.schema) if output_format else None,
        template_options=_template_options(request),
        reasoning_budget=request.reasoning_budget(),
        cache_salt=request.cache_salt or "",
    )
    parsed = ApiRequest(
        model=request.model or None,
        prompts=(chat,),
        generation=generation,
        stream=bool(request.stream),
        keep_alive=request.keep_alive_s(),
    )
    return parsed, MessagesFormatter(generation.stop or (), request.max_tokens)


def parse_count_request(body: bytes) -> tuple[ApiRequest, ResponseFormatter]:
    """Parse a request to count a prompt's tokens. Raises `InvalidRequest`."""
    request = decode_body(body, CountRequest)
    chat, tools, _ = _parse_conversation(request)
    generation = Generation(tools=tools, template_options=_template_options(request))
    parsed = ApiRequest(model=request.model or None, prompts=(chat,), generation=generation)
    return parsed, TokenCountFormatter()


def _template_options(request: CountRequest) -> dict[str, Any]:
    return request.template_options(request.output_config.effort if request.output_config else None)


def _parse_conversation(
    request: CountRequest,
) -> tuple[tuple[Message, ...], tuple[Tool, ...], bool]:
    """Return the request's messages, its tools, and whether the model must call one."""
    history = _declare_tools(request.tools or [])
    chat = _parse_chat(request, history)
    match request.tool_choice:
        case None:
            return chat, *history.apply_choice(None)
        case AnthropicToolChoice(type="tool", name=name):
            return chat, *history.apply_choice("required", [name])
        case AnthropicToolChoice(type="any"):
            return chat, *history.apply_choice("required")
        case AnthropicToolChoice(type=choice):
            return chat, *history.apply_choice(choice)  # type: ignore[arg-type]


def _declare_tools(definitions: list[AnthropicTool]) -> ToolHistory:
    # pxd does not run the provider's search, so nothing would load the tools that it defers.
    can_defer = not any((entry.type or "").startswith("tool_search") for entry in definitions)
    tools = []
    server_tool_types = []
    for definition in definitions:
        if tool := definition.to_tool():
            tools.append(replace(tool, is_deferred=can_defer and bool(definition.defer_loading)))
        else:
            server_tool_types.append(definition.type or "")
    skip_server_tools(server_tool_types, are_only_tools=not tools)
    return ToolHistory(tools)


def _parse_chat(request: CountRequest, history: ToolHistory) -> tuple[Message, ...]:
    if request.thread and request.thread.previous_message_id:
        reason = "thread: pxd stores no threads; send the whole conversation"
        raise InvalidRequest(reason, "thread", THREAD_UNSUPPORTED)
    blocks = request.system
    if isinstance(blocks, str):
        blocks = [ContentBlock(type="text", text=blocks)]
    pieces = [
        BILLING_HEADER_LINE.sub("", piece) if isinstance(piece, str) else piece
        for piece in _parse_blocks(blocks, "system")
    ]
    system = build_message("system", pieces)
    chat: list[Message] = []
    for index, turn in enumerate(request.messages):
        blocks = turn.content if isinstance(turn.content, list) else []
        if any(block.type == "compaction" and block.content for block in blocks):
            chat.clear()  # Clients keep sending the turns that a summary has replaced.
            history.forget_changes()
        chat += _parse_turn(turn, f"messages[{index}].content", history)
    return (system, *chat) if system.content or system.images else tuple(chat)


def _parse_turn(turn: Turn, param: str, history: ToolHistory) -> list[Message]:
    """Convert a turn to one message for each tool result, summary or change of tools, and one for
    the rest."""
    role: Any = "user" if turn.role in ("ctx", "msg") else turn.role
    check_has_content(turn.role, turn.content, param)
    if isinstance(turn.content, str):
        return [Message(role, turn.content)]
    pieces: list[Piece] = []
    reasonings = []
    calls = []
    results = []
    for index, block in enumerate(turn.content):
        match block.type:
            case "thinking":
                reasonings.append(block.thinking)
            case "redacted_thinking" | "server_tool_use" | "fallback":
                # Only the provider whose server wrote it can use it.
                pass
            case kind if _SERVER_TOOL_RESULT.fullmatch(kind):
                # Advice and a program's output stay. Search results have none of these fields.
                fields = block.content if isinstance(block.content, dict) else {}
                texts = filter(None, map(fields.get, ("text", "stdout", "stderr")))
                # Without the label, the model would take them for its own words.
                pieces += [f"[{kind}: {text}]" for text in texts]
            case "compaction":
                if block.content or block.encrypted_content:  # A failed one has neither.
                    summary = _parse_blocks(block.content or MISSING_SUMMARY, f"{param}[{index}]")
                    results.append(build_message("user", summary))
                for change in block.tool_changes or ():
                    results += _change_tool(change, f"{param}[{index}].tool_changes", history)
            case "tool_addition" | "tool_removal":
                results += _change_tool(block, f"{param}[{index}].tool", history)
            case "tool_use":
                calls.append(ToolCall(block.id, block.name, serialize_arguments(block.input)))
            case "tool_result":
                result = _parse_blocks(block.content, f"{param}[{index}].content")
                message = build_message(
                    "tool",
                    result,
                    tool_call_id=block.tool_use_id,
                    added_tools=_load_referenced_tools(block, history),
                )
                results.append(_mark_as_error(message) if block.is_error else message)
            case _:
                pieces += _parse_blocks([block], param, index)
    rest = build_message(role, pieces, reasoning=join_texts(reasonings), calls=tuple(calls))
    is_empty = not (rest.content or rest.images or rest.reasoning or calls)
    if results and is_empty:
        return results
    return [*results, rest]


def _load_referenced_tools(result: ContentBlock, history: ToolHistory) -> tuple[Tool, ...]:
    """Load the tools that a search has found. One that the client has dropped since is skipped."""
    blocks = result.content if isinstance(result.content, list) else []
    names = (block.tool_name for block in blocks if block.type == "tool_reference")
    found = (history.find(name) for name in names if not history.is_removed(name))
    return history.add(tool for tool in found if tool)


def _change_tool(block: ContentBlock, param: str, history: ToolHistory) -> list[Message]:
    """Apply a block that adds or removes a tool, and return the note that tells the model."""
    changed = block.tool
    if changed and changed.definition:
        tool = changed.definition.to_tool()
        if tool is None:
            skip_server_tools([changed.definition.type or ""], are_only_tools=history.is_empty)
            return []
    elif changed and changed.type == "tool_reference":
        tool = history.find(changed.name)
    else:
        raise InvalidRequest(f"{param}: expected a `tool_reference` or a `tool_definition`", param)
    if block.type == "tool_removal":
        name = tool.name if tool else changed.name
        history.remove(name)
        return [Message("system", f"The function {name} is no longer available.")]
    if tool is None:
        raise InvalidRequest(f"{param}: no tool is named {changed.name[:256]!r}", param)
    unseen = history.add([tool])
    text = "" if unseen else f"The function {tool.name} is available."
    return [Message("system", text, added_tools=unseen)]


def _mark_as_error(result: Message) -> Message:
    """Prefix a tool's result with "Error: ", and shift its images' offsets to match."""
    label = "Error: "
    images = tuple(replace(image, offset=image.offset + len(label)) for image in result.images)
    return replace(result, content=label + result.content, images=images)


def _parse_blocks(
    content: str | list[ContentBlock] | dict[str, Any] | None, param: str, first_index: int = 0
) -> list[Piece]:
    """Flatten blocks into texts and attachments. Errors number the blocks from `first_index`."""
    if content is None or isinstance(content, str):
        return [content or ""]
    if isinstance(content, dict):
        raise InvalidRequest(f"{param}: expected a string or a list of blocks", param=param)
    # The path gains one ".content" with each level.
    if param.count(".content") > _MAX_NESTING:
        # Each level would copy all pieces below it.
        raise InvalidRequest(f"{param}: these blocks are nested too deeply", param=param)
    pieces: list[Piece] = []
    for index, block in enumerate(content, first_index):
        path = f"{param}[{index}]"
        source = block.source
        # Only documents and search results have these fields.
        pieces += [
            block.title or "",
            source if isinstance(source, str) else "",
            block.context or "",
        ]
        source = source if isinstance(source, BlockSource) else BlockSource()
        # If an error's path ends in the block's type, Claude Code drops that block and goes on.
        # Otherwise it would send it again, as part of each later message of the user.
        match block.type:
            case "text" if block.text is None:
                raise InvalidRequest(f"{path}: a text block has no text", param=path)
            case "text":
                pieces.append(block.text or "")
            case "image":
                pieces.append(_parse_image(source, block.transformations, f"{path}.image"))
            case "tool_reference":
                pieces.append(block.tool_name)
            case "search_result":
                pieces += _parse_blocks(block.content, f"{path}.content")
            case "document" if source.type in ("text", "content"):
                pieces += _parse_blocks(source.content, f"{path}.source.content")
            case "document":
                pieces.append(file_attachment(None, f"{path}.document"))
            case other:
                pieces.append(reject_unsupported_part(other, path))
    return pieces


def _parse_image(
    source: BlockSource, transformations: ImageTransformations | None, param: str
) -> Attachment:
    if transformations and transformations.oversized_image not in (None, "downsize"):
        reason = "`oversized_image` can only be `downsize`: the model's processor resizes images"
        return refused_attachment(reason, param)
    return image_attachment(source.data or source.url, param, source.file_id)
