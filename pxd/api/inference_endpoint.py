"""Handles an inference request in any dialect: parses it, runs it and sends the response."""

import hashlib
from functools import partial

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from pxd.api.attachments import load_images, omit_refused
from pxd.api.callers import BYTE_S, Caller, caller_of
from pxd.api.choice_runner import REQUEST_ID, ChoiceRunner
from pxd.api.client_disconnect import while_connected
from pxd.api.daemon import Daemon
from pxd.api.dialects.base import MAX_CHOICES, ApiDialect, ApiRequest, Parsed, ResponseFormatter
from pxd.api.errors import json_response
from pxd.api.image_urls import ImageFetcher
from pxd.api.model_permissions import permitted, usable_models
from pxd.api.request_body import read_json_body
from pxd.api.streaming import EventStreamResponse
from pxd.api.vision_advice import vision_advice
from pxd.serving.requests.generation import (
    InvalidRequest,
    LoadForbidden,
    as_chat,
)
from pxd.serving.requests.notice import WaitNotice
from pxd.serving.requests.omitted_images import Chat, images_of, new_images, omit_all

CHOICE_BYTES = 512
"""Bytes that an empty choice holds until it is sent."""
MAX_KEY_KEEP_ALIVE_S = 3600.0
"""The longest `keep_alive` of a request with an API key, unless `--keep-alive` is longer."""
_SESSIONS = ("x-session-id", "x-session-affinity", "session-id", "x-claude-code-session-id")


class BufferedResponse(Response):
    """A non-streaming response, sent once all choices are complete."""

    def __init__(self, runner: ChoiceRunner) -> None:
        super().__init__()
        self._runner = runner

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def nothing(*_: object) -> None:
            pass

        runner = self._runner
        # The response is sent outside: at its end the server says "disconnect", too.
        if await while_connected(runner.clients, receive, partial(runner.run, nothing)):
            whole = json_response(
                runner.formatter.whole(runner.choices), headers={REQUEST_ID: runner.request_id}
            )
            # While the client reads, the encoded bytes take far less memory than the choices.
            runner.choices.clear()
            await whole(scope, receive, send)


class InferenceEndpoint:
    """The endpoint of one route of a dialect."""

    def __init__(self, daemon: Daemon, dialect: ApiDialect, path: str, salt: bytes) -> None:
        self._daemon, self._dialect, self._path, self._salt = daemon, dialect, path, salt

    async def __call__(self, request: Request) -> Response:
        caller = caller_of(request)
        body = await read_json_body(request)
        parsed, formatter = self._read(body, caller)
        del body
        caller.hold(parsed.referenced_bytes)
        await caller.compute(parsed.referenced_bytes * BYTE_S)
        model = permitted(request, self._daemon, parsed.model)
        if parsed.prompts and images_of(chat := as_chat(parsed.prompts[0])):
            chat = await self._with_images(request, model, chat)
            parsed = msgspec.structs.replace(parsed, prompts=(chat,))
        if not isinstance(formatter, ResponseFormatter):
            return json_response(formatter(await self._count(model, parsed, caller)))
        if not parsed.prompts and parsed.keep_alive == 0:
            if caller.is_restricted:
                raise LoadForbidden("this API key may not unload models")
            await self._daemon.loader.unload(model)
            return json_response(formatter.whole(()))
        if (count := len(parsed.prompts) * parsed.n) > MAX_CHOICES:
            what = "embeddings" if parsed.generation.embeds else "choices"
            raise InvalidRequest(
                f"A request can have at most {MAX_CHOICES} {what}; send several requests"
            )
        caller.hold(count * CHOICE_BYTES)
        headers = (request.headers.get(name, "") for name in _SESSIONS)
        session = next(filter(None, headers), "") or parsed.session or parsed.user
        parsed = msgspec.structs.replace(
            parsed,
            model=model,
            session=session,
            keep_alive=self._keep_alive(caller, parsed.keep_alive),
        )
        runner = ChoiceRunner(
            self._daemon, caller, parsed, formatter, self._client(request, parsed.user)
        )
        return EventStreamResponse(runner) if parsed.stream else BufferedResponse(runner)

    def _keep_alive(self, caller: Caller, seconds: float | None) -> float | None:
        """Only the owner keeps a model loaded for as long as it likes."""
        if caller.is_restricted or seconds is None:
            return None
        limit = max(MAX_KEY_KEEP_ALIVE_S, self._daemon.settings.keep_alive_s)
        return seconds if caller.is_owner or caller.key is None else min(seconds, limit)

    async def _with_images(self, request: Request, model: str | None, chat: Chat) -> Chat:
        """Replace attachments by images or notes, once for all choices, and before a model that
        cannot see is loaded in vain. Raises `InvalidRequest`."""
        daemon, caller, chat = self._daemon, caller_of(request), omit_refused(chat)
        if refusal := daemon.ingress.image_refusal(model, may_load=caller.may_load):
            if new_images(chat):
                status = daemon.status()
                refusal += f". {vision_advice(status, usable_models(request, status))}"
            return omit_all(chat, refusal)
        fetcher = ImageFetcher(caller.hold, allowed=daemon.settings.fetch_images)
        return await load_images(chat, fetcher.fetch)

    async def _count(self, model: str | None, parsed: ApiRequest, caller: Caller) -> int:
        [prompt], daemon = parsed.prompts, self._daemon
        async with daemon.loader.use(model, WaitNotice(), may_load=caller.may_load) as lease:
            return await daemon.ingress.count(
                lease.model, prompt, parsed.generation, caller.tenant()
            )

    def _read(self, body: bytes, caller: Caller) -> Parsed:
        if read := self._dialect.private_routes.get(self._path):
            return read(body, caller.tenant().id)
        return self._dialect.routes[self._path](body)

    def _client(self, request: Request, user: str) -> str:
        """An opaque client id for fair scheduling; other nodes learn nothing else from it."""
        address = request.client.host if request.client else ""
        key = request.headers.get("authorization", "") or request.headers.get("x-api-key", "")
        identity = "\0".join((address, key, user))
        return hashlib.blake2b(identity.encode(), digest_size=8, key=self._salt).hexdigest()
