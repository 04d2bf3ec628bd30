"""Serves POST /v1/responses: OpenAI's Responses API, which Codex requires.

This node remembers the latest conversations, for `previous_response_id` and `item_reference`. Other
nodes fetch them from it (`pxd.admin.operations.response_exchange`).

In this API a conversation is a flat list of items: messages, reasoning, tool calls and their
outputs. `ResponsesParser` resolves references to stored items and merges items into chat messages.
`ResponsesFormatter` builds the output items, and stores the conversation at the end. `owner` is the
id of the caller's API key, and `param` the path of a field, for errors.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any

import msgspec

from pxd.admin.operations.response_exchange import StoredItems
from pxd.api.dialects.base import (
    ApiDialect,
    ApiRequest,
    Choice,
    NotStored,
    ResponseFormatter,
)
from pxd.api.dialects.response_store import MAX_STORED_BYTES, ResponseStore, StoredResponse
from pxd.api.dialects.responses_formatter import ResponsesFormatter
from pxd.api.dialects.responses_items import convert_items_to_messages, list_initial_tools
from pxd.api.dialects.responses_tools import (
    ClientTools,
)
from pxd.api.dialects.responses_types import (
    INCLUDE_LOGPROBS,
    Item,
    ResponsesRequest,
)
from pxd.api.errors import ApiError
from pxd.api.http.body_size import estimate_decoded_bytes
from pxd.api.parsing.fields import decode_body, decode_json
from pxd.api.parsing.message_content import (
    MAX_MESSAGES,
)
from pxd.serving.requests.generation import (
    Generation,
    InvalidRequest,
    Message,
)


def _too_long_error() -> InvalidRequest:
    return InvalidRequest(
        "input: with the items that it refers to, the conversation is too long",
        param="input",
        code="context_length_exceeded",
    )


def dialect() -> ApiDialect:
    parser = ResponsesParser()
    return ApiDialect(
        routes={},
        path_prefix="/v1/responses",
        error_body=format_error_body,
        stateful_routes={
            "/v1/responses": parser,
            "/v1/responses/input_tokens": InputTokensParser(parser),
        },
    )


class ResponsesParser:
    """Parses requests, and owns the node's store of earlier responses."""

    def __init__(self) -> None:
        self._store = ResponseStore()

    def parse_request(
        self, body: bytes, owner: str = "", fetched: StoredItems | None = None
    ) -> tuple[ApiRequest, ResponseFormatter]:
        """Parse a request, which may refer to `owner`'s responses; see `StatefulParser`."""
        request = decode_body(body, ResponsesRequest, refuses_foreign=True)
        if isinstance(request.input, str):
            new_items = [Item(role="user", content=request.input)]
        else:
            new_items = request.input or []
        chat, history_json, referenced_bytes = self._resolve_references(
            owner, request.previous_response_id, new_items, fetched or {}
        )
        store = None
        if request.store is not False:
            stored = _encode_for_store(chat, history_json)
            if stored.fits_in_store:
                store = partial(self._store_response, owner, stored)
                # The caller's memory quota must also cover this copy of the new items. Only 3/4
                # is charged, as the request's own images shrink by 1/4 when base64 is decoded.
                new_bytes = sum(map(len, stored.items[len(history_json) :]))
                referenced_bytes += new_bytes * 3 // 4
        client_tools = ClientTools([*(request.tools or ()), *list_initial_tools(chat)])
        messages = convert_items_to_messages(chat, len(chat) - len(new_items), client_tools)
        if not messages:
            raise InvalidRequest("input: there is nothing to answer", param="input")
        system = (Message("system", request.instructions),) if request.instructions else ()
        generation = _build_generation(request, client_tools)
        parsed = ApiRequest(
            model=request.model or None,
            prompts=((*system, *messages),),
            generation=generation,
            stream=bool(request.stream),
            user=request.user or "",
            session=request.prompt_cache_key or "",
            referenced_bytes=referenced_bytes,
            keep_alive=request.keep_alive_s(),
        )
        return parsed, ResponsesFormatter(request, store, client_tools)

    def _resolve_references(
        self, owner: str, previous_id: str | None, new_items: list[Item], fetched: StoredItems
    ) -> tuple[list[Item], list[bytes], int]:
        """Prepend the previous response's items, and replace references by the stored items.

        Stored items are measured before they are decoded, since a short request can name one long
        item many times.

        Returns:
            The whole conversation, the JSON of each item before `new_items`, and the decoded size
            in bytes of all that came from the store.
        """
        missing: dict[str, str] = {}

        def look_up(name: str, param: str) -> list[bytes]:
            # A reference is to one item, and a previous response to a whole conversation.
            if _is_response_id(name) != (param == "previous_response_id"):
                raise NotStored({name: param})
            items = self.find_items(owner, name) or fetched.get(name)
            if items is None:
                missing.setdefault(name, param)
            return items or []

        history_json = look_up(previous_id, "previous_response_id") if previous_id else []
        stored_json = list(history_json)
        for index, item in enumerate(new_items):
            if item.is_reference:
                stored_json += look_up(item.id or "", f"input[{index}]")
        if missing:
            raise NotStored(missing)
        if sum(map(len, stored_json)) > MAX_STORED_BYTES or len(stored_json) > MAX_MESSAGES:
            raise _too_long_error()
        text = b"[%b]" % b",".join(stored_json)
        try:
            size = estimate_decoded_bytes(text)
            stored_items = iter(decode_json(text, list[Item]))
        except ApiError as error:
            raise _too_long_error() from error
        # `stored_items` yields the history first, and then one item for each reference.
        chat = [next(stored_items) for _ in history_json]
        chat += [next(stored_items) if item.is_reference else item for item in new_items]
        return chat, history_json, size

    def find_items(self, owner: str, name: str) -> list[bytes] | None:
        """Return the JSON of a stored response's whole conversation, or of one stored item.

        The item "msg_abc_0" belongs to the response "resp_abc".
        """
        if _is_response_id(name):
            stored = self._store.get(owner, name)
            return stored.items if stored else None
        id_parts = name.split("_")
        stored = self._store.get(owner, f"resp_{id_parts[1]}") if len(id_parts) > 1 else None
        return [stored.items_by_id[name]] if stored and name in stored.items_by_id else None

    def _store_response(
        self, owner: str, chat: StoredResponse, response_id: str, output: list[Item]
    ) -> None:
        added = _encode_for_store(output, [])
        whole = StoredResponse(chat.items + added.items, chat.items_by_id | added.items_by_id)
        self._store.add(owner, response_id, whole)


class InputTokensParser:
    """Parses a request to count the tokens of the prompt that `responses` would build."""

    def __init__(self, responses: ResponsesParser) -> None:
        self._responses = responses

    def parse_request(
        self, body: bytes, owner: str, fetched: StoredItems
    ) -> tuple[ApiRequest, ResponseFormatter]:
        parsed, _ = self._responses.parse_request(body, owner, fetched)
        return parsed, InputTokensFormatter()

    def find_items(self, owner: str, name: str) -> list[bytes] | None:
        return self._responses.find_items(owner, name)


class InputTokensFormatter(ResponseFormatter):
    only_counts_tokens = True

    def format_response(self, choices: Sequence[Choice]) -> Any:
        [choice] = choices
        return {"object": "response.input_tokens", "input_tokens": choice.prompt_tokens}


def _is_response_id(name: str) -> bool:
    return name.startswith("resp_")


def _build_generation(request: ResponsesRequest, client_tools: ClientTools) -> Generation:
    response_format = request.text.format if request.text else None
    tools, must_call = client_tools.apply_choice(request.tool_choice)
    wants_logprobs = INCLUDE_LOGPROBS in (request.include or ())
    return request.to_generation(
        max_tokens=request.max_output_tokens,
        constraint=response_format.to_constraint("text.format") if response_format else None,
        reasoning_budget=request.reasoning_budget(),
        logprobs=(request.top_logprobs or 0) if wants_logprobs else None,
        tools=tools,
        must_call=must_call,
        one_call=request.parallel_tool_calls is False,
        drops_oldest=request.truncation == "auto" if request.truncation else None,
    )


def _encode_for_store(chat: list[Item], history_json: list[bytes]) -> StoredResponse:
    """Encode a conversation for the store. `history_json` has its first items, already encoded."""
    encode = msgspec.json.Encoder(enc_hook=lambda file: file.text).encode
    items = [*history_json, *map(encode, chat[len(history_json) :])]
    items_by_id = {item.id: text for item, text in zip(chat, items, strict=True) if item.id}
    return StoredResponse(items, items_by_id)


def format_error_body(error: ApiError) -> dict[str, Any]:
    """Format an error. The field that `pxd.serving` calls `messages` is `input` in this API."""
    if error.param == "messages":
        error.param = "input"
    return error.body()
