"""Serves the /cluster/ routes that the CLI and the web page use to change the cluster.

All of them need the control token, or a browser that is signed in.
"""

from collections.abc import Awaitable, Callable
from typing import Annotated, Any, TypeVar

import msgspec
from msgspec import Meta
from starlette.requests import Request
from starlette.responses import Response

from pxd.api.access.rules import CONFIGURE, CONTROL, Rule, RuledRoute
from pxd.api.access.sharing import BaseUrl
from pxd.api.access.sign_in import SignIn
from pxd.api.daemon import Daemon
from pxd.api.errors import NOT_STORED, ApiError, json_response
from pxd.api.http.request_body import read_json_body
from pxd.cluster.api_keys import KeyModels, KeyName
from pxd.cluster.model_settings import MAX_ALIASES
from pxd.identity import IdentityError, Ticket
from pxd.process.log_file import LogQuery
from pxd.serving.operations.drain import Drain
from pxd.views.operation_types import DrainSeconds, ModelChoiceResult
from pxd.views.sharing import with_address
from pxd.views.status_types import MAX_FOUND, Leaving
from pxd.views.stored import removal_sentences
from pxd.wire import DECODE_ERRORS, Identifier

BodyT = TypeVar("BodyT")

MAX_EXPIRES_S = 100 * 365 * 86400.0


class EmptyBody(msgspec.Struct, forbid_unknown_fields=True):
    pass


class NodeBody(msgspec.Struct, forbid_unknown_fields=True):
    node: Identifier
    """A name, a peer id or the beginning of one."""


class ResumeBody(msgspec.Struct, forbid_unknown_fields=True):
    node: Identifier | None = None
    """As in `NodeBody`; None for the node that is asked."""


class DrainBody(ResumeBody):
    force: bool = False
    seconds: DrainSeconds | None = None


class KickBody(NodeBody):
    rotate: bool = False
    """Whether to replace the cluster's key as well."""


class RotateBody(msgspec.Struct, forbid_unknown_fields=True):
    grace: Annotated[float, Meta(ge=0)]
    """How many seconds the previous key keeps working."""


class KeyBody(msgspec.Struct, forbid_unknown_fields=True):
    name: KeyName


class CreateKeyBody(KeyBody):
    expires_in: Annotated[float, Meta(gt=0, le=MAX_EXPIRES_S)] | None = None
    """In seconds."""
    models: KeyModels = ()
    parallel: Annotated[int, Meta(ge=0, le=1_000_000)] = 0
    """The maximum number of sequences at once on each node; 0 for the default."""
    shares_cache: bool = False
    no_load: bool = False


class ModelBody(msgspec.Struct, forbid_unknown_fields=True):
    model: Annotated[str, Meta(min_length=1, max_length=256)]
    """Short, because a node's record holds many of them."""


class NamedBody(ModelBody):
    name: Annotated[str, Meta(pattern=r"\A([A-Za-z0-9][\w.-]{0,95})?\Z")] = ""
    """What a new model with an adapter is to be called; empty for the adapter's own name."""


class UseBody(ModelBody):
    only: bool = False
    """Whether to stop serving the other models once this one is served."""
    trust_remote_code: bool | None = None
    """Whether the tokenizer's own code may run on this node; None leaves that as it is."""


class SettingsBody(ModelBody):
    settings: dict[str, Any] = {}
    """New values for fields of `ModelSettings`; null unsets one."""
    add_aliases: Annotated[tuple[str, ...], Meta(max_length=MAX_ALIASES)] = ()
    remove_aliases: Annotated[tuple[str, ...], Meta(max_length=MAX_ALIASES)] = ()


class ShareBody(msgspec.Struct, forbid_unknown_fields=True):
    url: BaseUrl = ""


class SearchBody(msgspec.Struct, forbid_unknown_fields=True):
    words: Annotated[str, Meta(max_length=200, pattern=r"\w")]
    limit: Annotated[int, Meta(ge=1, le=MAX_FOUND)] = 10


class JoinBody(msgspec.Struct, forbid_unknown_fields=True):
    ticket: Annotated[str, Meta(max_length=16_384)]


class StopBody(msgspec.Struct, forbid_unknown_fields=True):
    now: bool = False


class RestartBody(StopBody):
    node: Identifier | None = None
    """As in `NodeBody`; None for this node."""


class LogsBody(NodeBody):
    query: LogQuery


def control_routes(daemon: Daemon, sign_in: SignIn) -> list[RuledRoute]:
    """Build the routes. The table at the end maps each path to its handler."""

    def read(path: str, handler: Callable[[], Awaitable[object]]) -> RuledRoute:
        """Make a GET route that responds with the handler's result as JSON."""

        async def respond(_: Request) -> Response:
            return json_response(await handler(), headers=NOT_STORED)

        return RuledRoute(f"/cluster/{path}", respond, CONTROL)

    def change(
        path: str,
        kind: type[BodyT],
        handler: Callable[[BodyT], Awaitable[object]],
        status: int = 200,
        rule: Rule = CONTROL,
    ) -> RuledRoute:
        """Make a POST route that decodes its body as `kind` and passes it to the handler."""

        async def respond(request: Request) -> Response:
            body = parse_body(await read_json_body(request) or b"{}", kind)
            return json_response(await handler(body), status, NOT_STORED)

        return RuledRoute(f"/cluster/{path}", respond, rule, "POST")

    def resolve(model: str) -> str:
        return daemon.model_settings.resolve(model)

    async def ticket() -> object:
        return {"ticket": daemon.ticket()}

    async def link(_: EmptyBody) -> object:
        return {"path": f"/page/enter?code={sign_in.link()}"}

    async def invite(_: EmptyBody) -> object:
        return daemon.invite()

    async def invited() -> object:
        if (latest := daemon.invited()) is None:
            raise ApiError(404, "This node has no open invitation", code="not_found")
        return latest

    async def join(body: JoinBody) -> object:
        try:
            ticket = Ticket.parse(body.ticket)
        except IdentityError as error:
            raise ApiError(400, str(error), code="bad_request") from error
        await daemon.join(ticket)
        return {}

    async def bans() -> object:
        banned = daemon.access.banned()
        return {"bans": [{"id": ban.peer, "name": ban.name, "by": ban.by} for ban in banned]}

    async def create_key(body: CreateKeyBody) -> object:
        # A key keeps its models when an alias moves to another one.
        models = tuple(map(resolve, body.models))
        created = await daemon.api_keys.create(
            body.name,
            body.expires_in,
            models,
            body.parallel,
            shares_cache=body.shares_cache,
            no_load=body.no_load,
        )
        return with_address(created, daemon.sharing.status())

    async def launch_key(_: EmptyBody) -> object:
        return {"key": await daemon.api_keys.launch_key(daemon.settings.files.launch_key)}

    async def sharing() -> object:
        return daemon.sharing.status()

    async def use(body: UseBody) -> object:
        return await daemon.operations.served_models.pin(
            resolve(body.model),
            only=body.only,
            trust_code=body.trust_remote_code,
        )

    async def add(body: NamedBody) -> object:
        return await daemon.downloads.add(resolve(body.model), body.name)

    async def remove_pin(name: str) -> ModelChoiceResult:
        if daemon.operations.served_models.is_pinned(name):
            return await daemon.operations.served_models.stop(name)
        pinned = [model.name for model in daemon.status().models if not model.on_demand]
        return ModelChoiceResult(name, pinned, [], changed=False, on_demand=True)

    async def unpin(body: ModelBody) -> object:
        """Remove a model's pin, but leave it loaded as if a request had asked for it."""
        name = await daemon.loader.find(resolve(body.model))
        if daemon.operations.served_models.is_pinned(name):
            daemon.loader.renew_keep_alive(name)
        return await remove_pin(name)

    async def stop_model(body: ModelBody) -> object:
        """Remove a model's pin, if it has one, and unload it."""
        name = await daemon.loader.find(resolve(body.model))
        was_loaded = any(model.name == name for model in daemon.status().models)
        result = await remove_pin(name)
        daemon.loader.stop(name)
        return msgspec.structs.replace(result, changed=result.changed or was_loaded)

    async def configure(body: SettingsBody) -> object:
        return await daemon.model_settings.change(
            body.model, body.settings, body.add_aliases, body.remove_aliases
        )

    async def drain(body: DrainBody) -> object:
        return await daemon.operations.drains.set(body.node, Drain(True, body.force, body.seconds))

    async def remove(body: ModelBody) -> object:
        removed = await daemon.operations.remover.remove(body.model)
        return msgspec.structs.asdict(removed) | {"message": " ".join(removal_sentences(removed))}

    async def stop(body: StopBody) -> object:
        return Leaving(daemon.stop(now=body.now))

    async def restart(body: RestartBody) -> object:
        return await daemon.operations.restarter.restart(body.node, now=body.now)

    return [
        read("doctor", lambda: daemon.doctor()),
        read("ticket", ticket),
        read("started", lambda: daemon.started()),
        read("recommendations", lambda: daemon.recommendations()),
        read("models/local", lambda: daemon.local_models()),
        read("invited", invited),
        change("invite", EmptyBody, invite),
        change("join", JoinBody, join),
        read("bans", bans),
        change("sign-in", EmptyBody, link),
        change("stop", StopBody, stop, status=202),
        change("restart", RestartBody, restart, status=202),
        change("logs", LogsBody, lambda body: daemon.operations.logs.read(body.node, body.query)),
        change("key/rotate", RotateBody, lambda body: daemon.access.rotate(body.grace)),
        read("api-keys", lambda: daemon.api_keys.views()),
        change("api-keys/create", CreateKeyBody, create_key),
        change("api-keys/revoke", KeyBody, lambda body: daemon.api_keys.revoke(body.name)),
        change("api-keys/launch", EmptyBody, launch_key),
        read("sharing", sharing),
        change("sharing/on", ShareBody, lambda body: daemon.sharing.share(body.url)),
        change("sharing/off", EmptyBody, lambda _: daemon.sharing.stop()),
        change("kick", KickBody, lambda body: daemon.access.kick(body.node, rotate=body.rotate)),
        change("forget", NodeBody, lambda body: daemon.operations.former_members.forget(body.node)),
        change("pardon", NodeBody, lambda body: daemon.access.unban(body.node)),
        change("drain", DrainBody, drain),
        change(
            "resume", ResumeBody, lambda body: daemon.operations.drains.set(body.node, Drain(False))
        ),
        change("models/use", UseBody, use),
        change("models/unpin", ModelBody, unpin),
        change("models/stop", ModelBody, stop_model),
        change(
            "models/show",
            ModelBody,
            lambda body: daemon.model_settings.show_with_split_note(body.model),
        ),
        change("models/set", SettingsBody, configure, rule=CONFIGURE),
        change("models/add", NamedBody, add),
        change(
            "models/search", SearchBody, lambda body: daemon.search_models(body.words, body.limit)
        ),
        change("models/remove", ModelBody, remove),
    ]


def parse_body(data: bytes, kind: type[BodyT]) -> BodyT:
    """Decode a JSON body as `kind`. Raises `ApiError` (400) if it does not match."""
    try:
        return msgspec.json.decode(data, type=kind)
    except DECODE_ERRORS as error:
        raise ApiError(400, f"Bad request: {error}", code="bad_request") from error
