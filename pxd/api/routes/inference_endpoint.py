"""Handles an inference request in any dialect: parses it, runs it and sends the response.

A dialect is one client API, such as OpenAI's. A request does one of three things:

- It counts a prompt's tokens (/v1/messages/count_tokens and /v1/responses/input_tokens).
- It unloads a model (Ollama).
- It generates `n` choices (completions or embeddings) per prompt. Without any prompt, that only
  loads the model.

Throughout, a `model` of None means the cluster's default model.
"""

import hashlib
from functools import partial

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from pxd.api.access.callers import CPU_S_PER_BYTE, Caller, get_caller
from pxd.api.access.model_permissions import require_usable, resolve_permitted_model, usable_models
from pxd.api.daemon import Daemon
from pxd.api.dialects.base import (
    MAX_CHOICES,
    ApiDialect,
    ApiRequest,
    Choice,
    NotStored,
    ParseResult,
    ResponseFormatter,
)
from pxd.api.errors import json_response
from pxd.api.http.client_disconnect import run_while_connected
from pxd.api.http.request_body import read_json_body
from pxd.api.http.request_id import REQUEST_ID_HEADER, get_client_request_id
from pxd.api.parsing.attachments import load_images, omit_refused
from pxd.api.parsing.image_urls import ImageFetcher
from pxd.api.routes.choice_runner import ChoiceRunner
from pxd.api.routes.failed_streams import FailedStreams
from pxd.api.routes.streaming import EventStreamResponse
from pxd.api.routes.vision_advice import vision_advice
from pxd.bounds import BACKGROUND_PRIORITY
from pxd.serving.requests.generation import (
    InvalidRequest,
    LoadForbidden,
    as_chat,
)
from pxd.serving.requests.inputs.omitted_images import (
    Chat,
    list_images,
    list_new_images,
    omit_all_images,
)
from pxd.views.messages import with_lines

CHOICE_BYTES = 512
"""Bytes that an empty choice holds until it is sent."""
MAX_KEY_KEEP_ALIVE_S = 3600.0
"""The longest `keep_alive` of a request with an API key, unless `--keep-alive` is longer."""
_CLIENT_HEADERS = ("authorization", "x-api-key", "user-agent", "origin")
_SESSION_HEADERS = ("x-session-id", "x-session-affinity", "session-id", "x-claude-code-session-id")


class BufferedResponse(Response):
    """A non-streaming response, sent once all choices are complete."""

    def __init__(self, runner: ChoiceRunner) -> None:
        super().__init__()
        self._runner = runner

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def ignore_delta(*_: object) -> None:
            pass

        runner = self._runner
        # Send only afterwards: the server reports the end of a response as a disconnect too.
        if await run_while_connected(runner.clients, receive, partial(runner.run, ignore_delta)):
            response = json_response(
                runner.formatter.format_response(runner.choices),
                headers={REQUEST_ID_HEADER: runner.request_id},
            )
            # While the client reads, the encoded bytes take far less memory than the choices.
            runner.choices.clear()
            await response(scope, receive, send)


class InferenceEndpoint:
    """The endpoint of one route of a dialect."""

    def __init__(self, daemon: Daemon, dialect: ApiDialect, path: str, salt: bytes) -> None:
        self._daemon = daemon
        self._dialect = dialect
        self._path = path
        self._salt = salt
        self._failed_streams = FailedStreams()
        if parser := dialect.stateful_routes.get(path):
            daemon.operations.responses.find_items = parser.find_items

    async def __call__(self, request: Request) -> Response:
        caller = get_caller(request)
        body = await read_json_body(request)
        parsed, formatter = await self._parse(body, caller)
        del body  # Frees up to 64 MiB before the request waits.
        # The body is paid for, but not the data that it refers to, such as a stored conversation.
        caller.charge_memory(parsed.referenced_bytes)
        await caller.charge_cpu(parsed.referenced_bytes * CPU_S_PER_BYTE)
        model, variant = await resolve_permitted_model(
            request, self._daemon, parsed.model, parsed.capability
        )
        if variant:
            generation = msgspec.structs.replace(parsed.generation, variant=variant)
            parsed = msgspec.structs.replace(parsed, generation=generation)
        # Only a chat can have images, and a chat is always its request's only prompt.
        chat = as_chat(parsed.prompts[0]) if parsed.prompts else ()
        if list_images(chat):
            chat = await self._load_attachments(request, model, chat)
            parsed = msgspec.structs.replace(parsed, prompts=(chat,))

        if formatter.only_counts_tokens:
            return await self._count_tokens(request, model, parsed, formatter)
        if parsed.is_unload:
            return await self._unload(caller, model, formatter)
        return self._generate(request, model, parsed, formatter)

    async def _count_tokens(
        self, request: Request, model: str | None, parsed: ApiRequest, formatter: ResponseFormatter
    ) -> Response:
        """Respond with the length of the prompt. That loads no model, and costs no budget."""
        [prompt] = parsed.prompts
        daemon = self._daemon
        caller = get_caller(request)
        name = await daemon.loader.find(model, may_load=caller.may_load)
        choice = Choice(index=0, model=parsed.generation.name_for_client(name))
        require_usable(request, daemon, choice.model)
        choice.prompt_tokens = await daemon.ingress.count_tokens(
            name, prompt, parsed.generation, caller.tenant()
        )
        return json_response(formatter.format_response([choice]))

    async def _unload(
        self, caller: Caller, model: str | None, formatter: ResponseFormatter
    ) -> Response:
        """Unload a model once it is idle. The response has no choices."""
        if caller.is_restricted:
            raise LoadForbidden("this API key may not unload models")
        await self._daemon.loader.unload(model)
        return json_response(formatter.format_response(()))

    def _generate(
        self, request: Request, model: str | None, parsed: ApiRequest, formatter: ResponseFormatter
    ) -> Response:
        """Return a response that generates the request's choices once the server sends it."""
        caller = get_caller(request)
        num_choices = len(parsed.prompts) * parsed.n
        if num_choices > MAX_CHOICES:
            what = "embeddings" if parsed.generation.embeds else "choices"
            raise InvalidRequest(
                f"A request can have at most {MAX_CHOICES} {what}; send several requests"
            )
        caller.charge_memory(num_choices * CHOICE_BYTES)
        # The requests of a session go to one pipeline, which has their prefix in its cache.
        session = _get_session_header(request) or parsed.session or parsed.user
        parsed = msgspec.structs.replace(
            parsed,
            model=model,
            session=session,
            keep_alive=self._limit_keep_alive(caller, parsed.keep_alive),
        )
        if caller.is_background:
            priority = parsed.generation.priority + BACKGROUND_PRIORITY
            generation = msgspec.structs.replace(parsed.generation, priority=priority)
            parsed = msgspec.structs.replace(parsed, generation=generation)
        tenant = caller.tenant(parsed.generation.cache_salt)
        self._failed_streams.refuse_retry(tenant, parsed)
        runner = ChoiceRunner(
            self._daemon,
            caller,
            parsed,
            formatter,
            self._hash_client_identity(request, parsed),
            get_client_request_id(request.scope),
        )
        if parsed.stream:
            record_failure = partial(self._failed_streams.record, tenant, parsed)
            return EventStreamResponse(
                runner,
                record_failure,
                is_guest=request.state.is_guest,
                may_see_paths=request.state.may_see_paths,
            )
        return BufferedResponse(runner)

    def _limit_keep_alive(self, caller: Caller, seconds: float | None) -> float | None:
        """Return how long the model stays loaded after the request; None for the default.

        A restricted API key (limited to some models, or barred from loading) always gets the
        default. Other keys are capped. The owner and clients without a key get what they ask for.
        """
        if caller.is_restricted or seconds is None:
            return None
        if caller.is_owner or caller.key is None:
            return seconds
        limit = max(MAX_KEY_KEEP_ALIVE_S, self._daemon.settings.keep_alive_s)
        return min(seconds, limit)

    async def _load_attachments(self, request: Request, model: str | None, chat: Chat) -> Chat:
        """Replace each attachment by its image, or by a note that it was omitted.

        This runs once for all choices, and before a model without image support is loaded in vain.
        Raises `InvalidRequest`.
        """
        daemon = self._daemon
        caller = get_caller(request)
        chat = omit_refused(chat)
        if refusal := daemon.ingress.image_refusal(model, may_load=caller.may_load):
            # Images of earlier turns become notes. A new one fails the request, with this advice.
            if list_new_images(chat):
                status = daemon.status()
                refusal = with_lines(refusal, vision_advice(status, usable_models(request, status)))
            return omit_all_images(chat, refusal)
        fetcher = ImageFetcher(caller.charge_memory, is_enabled=daemon.settings.fetch_images)
        return await load_images(chat, fetcher.fetch)

    async def _parse(self, body: bytes, caller: Caller) -> ParseResult:
        """Parse a request, with the stored responses that it refers to, from any node."""
        parser = self._dialect.stateful_routes.get(self._path)
        if parser is None:
            return self._dialect.routes[self._path](body)
        owner = caller.tenant().id
        try:
            return parser.parse_request(body, owner, {})
        except NotStored as error:
            names = error.names

        async def pay_for_transfer(num_bytes: int) -> None:
            # In advance, or a request that turns out to be invalid could fill the link for free.
            caller.charge_memory(num_bytes)
            await caller.charge_cpu(num_bytes * CPU_S_PER_BYTE)

        fetched = await self._daemon.operations.responses.fetch(owner, names, pay_for_transfer)
        await caller.charge_cpu(len(body) * CPU_S_PER_BYTE)
        return parser.parse_request(body, owner, fetched)

    def _hash_client_identity(self, request: Request, parsed: ApiRequest) -> str:
        """Return an opaque id for fair scheduling, which tells other nodes nothing else.

        Programs on one machine often share a key, or have none, so their habits tell them apart.
        Even with the same library, a chat streams its answers, and a script rarely does.
        """
        address = request.client.host if request.client else ""
        headers = [request.headers.get(name, "") for name in _CLIENT_HEADERS]
        identity = repr((address, headers, parsed.user, self._path, bool(parsed.stream)))
        return hashlib.blake2b(identity.encode(), digest_size=8, key=self._salt).hexdigest()


def _get_session_header(request: Request) -> str | None:
    for name in _SESSION_HEADERS:
        if session := request.headers.get(name):
            return session
    return None
