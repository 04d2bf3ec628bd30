"""The request schema of OpenAI's Responses API."""

from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from pxd.api.dialects.responses_tools import (
    ResponsesTool,
    ResponsesToolChoice,
)
from pxd.api.parsing.fields import EncodedFile, Label
from pxd.api.parsing.message_content import (
    MAX_MESSAGES,
    ContentPart,
)
from pxd.api.parsing.response_format import ResponseFormat
from pxd.api.parsing.sampling_params import ReasoningFields, TokenCount
from pxd.api.parsing.tool_choice import MAX_TOOLS, Arguments
from pxd.bounds import Name
from pxd.request_options import MAX_LOGPROBS

# Values of a request's `include` field.
INCLUDE_LOGPROBS = "message.output_text.logprobs"
INCLUDE_ENCRYPTED_REASONING = "reasoning.encrypted_content"

REASONING_PREFIX = "pxd:"
"""Marks pxd's own `encrypted_content`, which is the reasoning in plain text. Clients send it back
unread, so that the next turn hits the prefix cache.
"""


CALL_ID_PREFIXES = {
    "function_call": "fc",
    "custom_tool_call": "ctc",
    "local_shell_call": "lsh",
    "shell_call": "sh",
    "apply_patch_call": "apc",
    "tool_search_call": "tsc",
}
"""The item types that are tool calls, with the prefixes of their ids."""


class ItemPart(ContentPart, omit_defaults=True):
    """A part of a message or a tool's result. A shell has one without a type for each command."""

    encrypted_content: str = ""
    stdout: str = ""
    stderr: str = ""
    outcome: dict[str, Any] | None = None


Parts = str | Annotated[list[ItemPart], Meta(max_length=MAX_MESSAGES)] | None


class Item(msgspec.Struct, omit_defaults=True):
    """A message, a tool call, its output, or the model's reasoning."""

    type: str = "message"
    id: str | None = None
    role: Literal["system", "developer", "user", "assistant"] | None = None
    content: Parts = None
    summary: Parts = None
    encrypted_content: str | None = None
    call_id: str | None = None
    name: str | None = None
    namespace: str | None = None
    arguments: Arguments = None
    input: str | None = None
    action: Arguments = None
    operation: dict[str, Any] | None = None
    output: Parts = None
    result: EncodedFile | None = None  # A generated image, which must not count as text.
    status: str | None = None
    execution: str | None = None
    tools: Annotated[list[ResponsesTool], Meta(max_length=MAX_TOOLS)] | None = None
    """The tools that a tool search has found, or that this item adds."""

    @property
    def is_reference(self) -> bool:
        """Whether the item refers to a stored one. Clients may send just an id, without a type."""
        bare = self.type == "message" and self.id and not self.role and self.content is None
        return self.type == "item_reference" or bool(bare)


class TextOptions(msgspec.Struct):
    format: ResponseFormat | None = None


class ResponsesRequest(ReasoningFields, kw_only=True):
    input: str | Annotated[list[Item], Meta(max_length=MAX_MESSAGES)] | None = None
    model: Name | None = None
    instructions: str | None = None
    max_output_tokens: TokenCount | None = None
    tools: Annotated[list[ResponsesTool], Meta(max_length=MAX_TOOLS)] | None = None
    tool_choice: Literal["auto", "none", "required"] | ResponsesToolChoice | None = None
    parallel_tool_calls: bool | None = None
    text: TextOptions | None = None
    include: list[str] | None = None
    top_logprobs: Annotated[int, Meta(ge=0, le=MAX_LOGPROBS)] | None = None
    previous_response_id: str | None = None
    truncation: Literal["auto", "disabled"] | None = None
    store: bool | None = None
    stream: bool | None = None
    user: Label | None = None
    prompt_cache_key: Label | None = None
    # These are only sent back. `max_tool_calls` limits server-side tools, of which pxd has none.
    metadata: dict[str, Any] | None = None
    safety_identifier: Label | None = None
    max_tool_calls: int | None = None
