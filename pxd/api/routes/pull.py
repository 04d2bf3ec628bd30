"""Handles the routes with which Ollama's clients add and remove models and variants.

Only the owner and programs of the daemon's account may use them, since they change the models of
the whole cluster. Only the owner can choose files on this machine.
"""

import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Annotated

import msgspec
import trio
from msgspec import Meta
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.types import Send

from pxd.admin.operations.replicated_state import AccessError
from pxd.api.access.accounts import is_daemons_account
from pxd.api.access.callers import get_caller
from pxd.api.access.control_token import require_local_client
from pxd.api.access.model_permissions import resolve_permitted_model
from pxd.api.access.private_names import refuse_private_name, sees_unpulled_models
from pxd.api.access.public_names import resolve_public_name
from pxd.api.daemon import Daemon
from pxd.api.errors import SERVER_ERROR, ApiError, forbidden, json_response
from pxd.api.http.request_body import read_json_body
from pxd.api.parsing.create_request import parse_create_request
from pxd.api.parsing.fields import decode_body
from pxd.api_types.operations import VariantDefinition
from pxd.api_types.status import ClusterStatus
from pxd.bounds import Name
from pxd.cluster.model_choice import ChoiceError
from pxd.cluster.model_names import normalize_model_name
from pxd.models.catalog import candidate_repositories
from pxd.text import encode_json_line
from pxd.views.messages import with_lines
from pxd.views.paths import hide_paths
from pxd.views.stored import describe_removal

POLL_S = 0.5
"""How often to send the progress."""

Line = dict[str, object]


class PullRequest(msgspec.Struct):
    model: Name = ""
    name: Name = ""
    stream: bool | None = None


class CopyRequest(msgspec.Struct):
    source: Annotated[str, Meta(min_length=1, max_length=256)]
    destination: Name


class ModelChanges:
    def __init__(self, daemon: Daemon) -> None:
        self._daemon = daemon

    async def pull(self, request: Request) -> Response:
        body = decode_body(await self._authorize_and_read(request), PullRequest)
        if (key := get_caller(request).key) and key.models:
            await resolve_permitted_model(request, self._daemon, body.model or body.name)
        name, hub_only = await self._resolve_source(request, body.model or body.name)

        async def start() -> str:
            pulled = await self._daemon.models.pull(name, hub_only=hub_only)
            return pulled.variant_of or pulled.name

        return await _respond(request, _Pull(self._daemon, name, start), stream=body.stream)

    async def create(self, request: Request) -> Response:
        body = parse_create_request(await self._authorize_and_read(request))
        _refuse_restricted_key(request, "create")
        definition = body.to_definition()
        base, hub_only = await self._resolve_source(request, definition.base)
        definition = msgspec.structs.replace(definition, base=base)

        async def start() -> str:
            variants = self._daemon.operations.variants
            created = await variants.create(body.model or body.name, definition, hub_only=hub_only)
            pull.notes = created.notes
            return created.model if created.is_fetching else ""

        pull = _Pull(self._daemon, base, start)
        return await _respond(request, pull, stream=body.stream)

    async def copy(self, request: Request) -> Response:
        body = decode_body(await self._authorize_and_read(request), CopyRequest)
        _refuse_restricted_key(request, "copy")
        source, hub_only = await self._resolve_source(request, body.source)
        await self._daemon.operations.variants.create(
            body.destination, VariantDefinition(base=source), may_pull=False, hub_only=hub_only
        )
        return json_response({"status": "success"})

    async def _resolve_source(self, request: Request, requested: str) -> tuple[str, bool]:
        """Return what to pull, and whether other programs' models are out of the question."""
        daemon = self._daemon
        name = normalize_model_name(daemon.model_settings.follow_alias(requested))
        if get_caller(request).is_owner:
            return name, False
        unpulled = daemon.models.unpulled
        if name and sees_unpulled_models(request) and (listed := await unpulled.find_name(name)):
            return listed, False
        return resolve_public_name(daemon, name), True

    async def delete(self, request: Request) -> Response:
        body = decode_body(await self._authorize_and_read(request), PullRequest)
        _refuse_restricted_key(request, "delete")
        refuse_private_name(request, body.model or body.name)
        removed = await self._daemon.operations.remover.remove(body.model or body.name)
        if any(copy.error for copy in removed.copies):
            raise ApiError(500, " ".join(describe_removal(removed)), type=SERVER_ERROR)
        return json_response({"status": "success"})

    async def _authorize_and_read(self, request: Request) -> bytes:
        """Read the body. Raises `ApiError` (403) if the caller may not add or remove models."""
        caller = get_caller(request)
        if not caller.is_owner:
            self._require_daemons_account(request)
        if not caller.may_load:
            raise forbidden("this API key may not load models, so it may not pull or remove any")
        return await read_json_body(request)

    def _require_daemons_account(self, request: Request) -> None:
        require_local_client(request)
        if "origin" in request.headers:
            raise forbidden("a web page may not pull or remove models")
        if self._daemon.sharing.has_proxy:
            raise forbidden(
                "clients of pxd's proxy look like local programs, so no key may pull or "
                "remove models; use `pxd pull` or `pxd rm`"
            )
        if not is_daemons_account(request):
            raise forbidden(
                with_lines(
                    "only the account that runs pxd may pull or remove models",
                    "As that user, run `pxd pull MODEL` or `pxd rm MODEL`",
                    "If pxd is a system service, run `sudo pxd pull MODEL` or `sudo pxd rm MODEL`",
                )
            )


def _refuse_restricted_key(request: Request, verb: str) -> None:
    key = get_caller(request).key
    if key is not None and key.models:
        raise forbidden(f"the API key {key.name} is restricted, so it may not {verb} models")


async def _respond(request: Request, pull: "_Pull", *, stream: bool | None) -> Response:
    if stream is False:
        await pull.run()
        return json_response({"status": "success"})
    return _JsonLinesResponse(partial(_run_with_progress, pull, request.state.may_see_paths))


class _Pull:
    """One download, with its progress in Ollama's format."""

    def __init__(
        self, daemon: Daemon, requested_name: str, start: Callable[[], Awaitable[str]]
    ) -> None:
        """`start` returns the model to wait for; empty if there is none."""
        self._daemon = daemon
        self._requested_name = requested_name
        self._start = start
        self._resolved_name = ""
        """The model's name; empty until it is described."""
        self.notes: tuple[str, ...] = ()
        self.total_bytes = 0
        """The download's size in bytes; 0 until a transfer has been reported."""

    async def run(self) -> None:
        """Return when all files are here. Raises `ChoiceError`."""
        self._resolved_name = await self._start()
        if self._resolved_name:
            await self._daemon.models.wait_until_pulled(self._resolved_name)

    def poll_progress(self, status: ClusterStatus) -> Line:
        """Return a line about the download from the hub, or else about the copy from peers."""
        # Until the name is resolved, match by repository, with or without its ":QUANTIZATION".
        repositories = {
            repository.lower() for repository in candidate_repositories(self._requested_name)
        }
        repositories |= {repository.partition(":")[0] for repository in repositories}
        for download in status.downloads:
            if download.node != status.self_id:
                continue
            if download.model == self._resolved_name or download.repository.lower() in repositories:
                return self.record_progress(download.done, download.total)
        added = next((entry for entry in status.added if entry.name == self._resolved_name), None)
        model = next((entry for entry in status.stored if entry.name == self._resolved_name), None)
        if added and added.progress and model and model.size:
            # A download from the hub has sizes of its own, which may come a moment later.
            is_on_peers = any(copy.node != status.self_id for copy in model.copies)
            if is_on_peers:
                return self.record_progress(round(added.progress * model.size), model.size)
        has_transferred = bool(self.total_bytes)
        return {"status": "checking the model" if has_transferred else "pulling manifest"}

    def record_progress(self, done: int, total: int) -> Line:
        """Return a progress line for `done` of `total` bytes, and remember the total."""
        # Clients draw one bar for each digest, and none without.
        digest = hashlib.sha256(self._requested_name.encode()).hexdigest()
        self.total_bytes = total
        sizes = {"total": total, "completed": done}
        return {"status": f"pulling {digest[:12]}", "digest": f"sha256:{digest}", **sizes}

    async def report_periodically(self, send: Callable[[Line], Awaitable[None]]) -> None:
        while True:
            await trio.sleep(POLL_S)
            await send(self.poll_progress(self._daemon.status()))


async def _run_with_progress(
    pull: _Pull, may_see_paths: bool, send: Callable[[Line], Awaitable[None]]
) -> None:
    await send({"status": "pulling manifest"})
    final_line: Line = {"status": "success"}
    async with trio.open_nursery() as nursery:
        nursery.start_soon(pull.report_periodically, send)
        try:
            await pull.run()
        except (ChoiceError, AccessError) as error:
            final_line = {"error": str(error) if may_see_paths else hide_paths(str(error))}
        nursery.cancel_scope.cancel()
    if pull.total_bytes and "error" not in final_line:
        # Fill the client's bar, which the last poll has left short of 100%.
        await send(pull.record_progress(pull.total_bytes, pull.total_bytes))
    for note in pull.notes:
        await send({"status": note if may_see_paths else hide_paths(note)})
    await send(final_line)


class _JsonLinesResponse(StreamingResponse):
    """Streams the lines of JSON that `produce` sends. Unlike a generator, that may run tasks."""

    def __init__(
        self, produce: Callable[[Callable[[Line], Awaitable[None]]], Awaitable[None]]
    ) -> None:
        self._produce = produce
        self._sender, receiver = trio.open_memory_channel[Line](0)
        super().__init__(_encode_lines(receiver), media_type="application/x-ndjson")

    async def stream_response(self, send: Send) -> None:
        async with trio.open_nursery() as nursery, self._sender:
            nursery.start_soon(super().stream_response, send)
            await self._produce(self._sender.send)


async def _encode_lines(lines: trio.MemoryReceiveChannel[Line]) -> AsyncIterator[bytes]:
    async for line in lines:
        yield encode_json_line(line)
