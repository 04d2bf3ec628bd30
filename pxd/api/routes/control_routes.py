"""Serves the /cluster/ routes that the CLI and the web page use to change the cluster.

All of them need the control token, or a browser that is signed in. A browser can neither make
another sign-in nor allow a model's code: either would outlast the end of a stolen sign-in.

An admin key may use those with the rule `MANAGE` or `CONFIGURE`, within `_check_admins_body` and
the handlers' `by_admin`. Any key may read its own usage and role.
"""

import shlex
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Annotated, Any

import msgspec
from msgspec import Meta
from starlette.requests import Request
from starlette.responses import Response

from pxd.admin.operations.drain import Drain
from pxd.api.access.callers import get_caller
from pxd.api.access.private_names import list_hidden_names, refuse_private_name
from pxd.api.access.public_names import refuse_paths, resolve_public_name
from pxd.api.access.rules import ACCOUNT, CONFIGURE, CONTROL, MANAGE, PROBE, Rule, RuledRoute
from pxd.api.access.sharing import BaseUrl
from pxd.api.access.sign_in import SignIn
from pxd.api.daemon import Daemon
from pxd.api.errors import NO_STORE_HEADERS, ApiError, forbidden, json_response
from pxd.api.http.request_body import read_json_body
from pxd.api.routes import command_events
from pxd.api_types.operations import (
    DrainCost,
    DrainSeconds,
    KeyLifetime,
    KeyLimitsChange,
    KeyParallel,
    ModelChoiceResult,
    VariantDefinition,
)
from pxd.api_types.search import MAX_SEARCH_RESULTS
from pxd.api_types.status import StopResult
from pxd.api_types.stored import PulledModelView
from pxd.api_types.trace import LogPosition
from pxd.bounds import DECODE_ERRORS, Count, Identifier
from pxd.cluster.aliases import MAX_ALIASES
from pxd.cluster.api_keys import KeyModels, KeyName, Role
from pxd.cluster.model_choice import ChoiceError
from pxd.cluster.model_names import normalize_model_name
from pxd.identity import IdentityError, Ticket
from pxd.machine.process.log_file import LogQuery
from pxd.settings import DEMO_MODEL
from pxd.views.drain import explain_refused_drain
from pxd.views.hidden_models import hide_models_in
from pxd.views.messages import with_lines
from pxd.views.paths import hide_paths_in
from pxd.views.sharing import add_connection_details
from pxd.views.stored import describe_removal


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
    """Whether to revoke the API keys that were made on the node as well."""


class RotateBody(msgspec.Struct, forbid_unknown_fields=True):
    grace: Annotated[float, Meta(ge=0)] | None = None
    """How many seconds the previous key keeps working; see `ReplicatedState.rotate`."""


class KeyBody(msgspec.Struct, forbid_unknown_fields=True):
    name: KeyName


class CreateKeyBody(KeyBody):
    expires_in: KeyLifetime | None = None
    models: KeyModels = ()
    parallel: KeyParallel = 0
    shares_cache: bool = False
    no_load: bool = False
    tokens_per_day: Count = 0
    max_tokens: Count = 0
    role: Role = "user"


class ModelBody(msgspec.Struct, forbid_unknown_fields=True):
    model: Annotated[str, Meta(min_length=1, max_length=256)]
    """Short, because a node's record holds many of them."""


class NamedBody(ModelBody):
    name: Annotated[str, Meta(pattern=r"\A([A-Za-z0-9][\w.-]{0,95})?\Z")] = ""
    """What a new model with an adapter is to be called; empty for the adapter's own name."""
    replace: bool = False
    """Whether an update may delete the old files before it has passed its self-test."""
    must_fit: bool = False
    """Whether to refuse a model that could not load now."""


class RemoveBody(ModelBody):
    node: Identifier | None = None
    """Free only this machine's copy."""


class UseBody(ModelBody):
    only: bool = False
    """Whether this model replaces the other pins. They return if it fails."""
    trust_remote_code: bool | None = None
    """Whether the tokenizer's own code may run on this node; None leaves that as it is."""


class SettingsBody(ModelBody):
    settings: dict[str, Any] = {}
    """New values for fields of `ModelSettings`; null unsets one."""
    add_aliases: Annotated[tuple[str, ...], Meta(max_length=MAX_ALIASES)] = ()
    remove_aliases: Annotated[tuple[str, ...], Meta(max_length=MAX_ALIASES)] = ()


class CreateVariantBody(msgspec.Struct, forbid_unknown_fields=True):
    name: Annotated[str, Meta(min_length=1, max_length=256)]
    definition: VariantDefinition
    may_pull: bool = True


class CancelBody(msgspec.Struct, forbid_unknown_fields=True):
    id: Annotated[str, Meta(min_length=1, max_length=256)] | None = None
    key: KeyName | None = None


class ShareBody(msgspec.Struct, forbid_unknown_fields=True):
    url: BaseUrl = ""


class SearchBody(msgspec.Struct, forbid_unknown_fields=True):
    words: Annotated[str, Meta(max_length=200, pattern=r"\w")]
    limit: Annotated[int, Meta(ge=1, le=MAX_SEARCH_RESULTS)] = 10


class JoinBody(msgspec.Struct, forbid_unknown_fields=True):
    ticket: Annotated[str, Meta(max_length=16_384)]


class StopBody(msgspec.Struct, forbid_unknown_fields=True):
    now: bool = False
    for_good: bool = False
    """Whether the other machines are to forget this one."""


class RestartBody(msgspec.Struct, forbid_unknown_fields=True):
    now: bool = False
    node: Identifier | None = None
    """As in `NodeBody`; None for this node."""


class LogsBody(NodeBody):
    query: LogQuery


class StepsBody(msgspec.Struct, forbid_unknown_fields=True):
    positions: dict[Identifier, LogPosition] = {}
    """Where the last reading of each node's log of steps has ended, by peer id."""


def control_routes(daemon: Daemon, sign_in: SignIn) -> list[RuledRoute]:
    """Build the routes. Their paths are relative to /cluster/."""
    handlers = _Handlers(daemon, sign_in)
    return [
        _get("doctor", lambda: daemon.doctor()),
        _get("engine-failures", lambda: daemon.engine_failures()),
        _get("ticket", handlers.get_ticket),
        _get("started", lambda: daemon.started()),
        _get("recommendations", lambda: daemon.recommendations(), MANAGE),
        _get("models/local", lambda: daemon.local_models()),
        _get("invited", handlers.get_invitation),
        _post("invite", EmptyBody, handlers.invite),
        _post("join", JoinBody, handlers.join),
        _get("bans", handlers.list_bans),
        _post("sign-in", EmptyBody, handlers.create_sign_in_link, needs_token=lambda _: True),
        _post("stop", StopBody, handlers.stop_node, status=202),
        _post("restart", RestartBody, handlers.restart_node, status=202),
        _post("logs", LogsBody, lambda body: daemon.operations.logs.read(body.node, body.query)),
        _post("steps", StepsBody, lambda body: daemon.operations.step_logs.read(body.positions)),
        _post(
            "key/rotate",
            RotateBody,
            lambda body: daemon.operations.member_access.rotate(body.grace),
        ),
        _get("requests", lambda: daemon.operations.requests.list_all(), MANAGE),
        _manage(
            "requests/cancel",
            CancelBody,
            handlers.cancel_requests,
            act=command_events.describe_cancellation,
        ),
        _get("api-keys", handlers.list_keys, MANAGE),
        RuledRoute("/cluster/api-keys/usage", handlers.report_usage, ACCOUNT),
        RuledRoute("/cluster/api-keys/role", _report_role, PROBE),
        _manage(
            "api-keys/create",
            CreateKeyBody,
            handlers.create_key,
            admin_handler=partial(handlers.create_key, by_admin=True),
        ),
        _manage(
            "api-keys/set",
            KeyLimitsChange,
            handlers.change_key,
            admin_handler=partial(handlers.change_key, by_admin=True),
        ),
        _manage(
            "api-keys/revoke",
            KeyBody,
            handlers.revoke_key,
            admin_handler=partial(handlers.revoke_key, by_admin=True),
        ),
        _post("api-keys/launch", EmptyBody, handlers.get_launch_key),
        _get("sharing", handlers.get_sharing_status),
        _post("sharing/on", ShareBody, lambda body: handlers.change_sharing(body.url)),
        _post("sharing/off", EmptyBody, lambda _: handlers.change_sharing(None)),
        _post(
            "kick",
            KickBody,
            lambda body: daemon.operations.member_access.kick(body.node, revokes_keys=body.rotate),
        ),
        _post(
            "forget",
            NodeBody,
            lambda body: daemon.operations.former_members.forget(body.node),
            act=lambda node: f"forgot {node.name or node.id}",
        ),
        _post("pardon", NodeBody, lambda body: daemon.operations.member_access.unban(body.node)),
        _manage("drain", DrainBody, handlers.drain, act=command_events.describe_drain),
        _manage("drain/cost", DrainBody, handlers.estimate_drain_cost),
        _manage(
            "resume",
            ResumeBody,
            lambda body: daemon.operations.drains.set(body.node, Drain(False)),
            act=command_events.describe_drain,
        ),
        _manage(
            "models/use",
            UseBody,
            handlers.pin_model,
            admin_handler=partial(handlers.pin_model, by_admin=True),
            needs_token=lambda body: bool(body.trust_remote_code),
        ),
        _manage("models/unpin", ModelBody, handlers.unpin_model),
        _manage(
            "models/stop",
            ModelBody,
            partial(handlers.unpin_model, unload=True),
            act=command_events.describe_unload,
        ),
        _manage(
            "models/show",
            ModelBody,
            lambda body: daemon.model_settings.show_with_split_note(body.model),
        ),
        _post("models/set", SettingsBody, handlers.configure_model, rule=CONFIGURE),
        _post(
            "models/create",
            CreateVariantBody,
            handlers.create_variant,
            rule=CONFIGURE,
            admin_handler=partial(handlers.create_variant, by_admin=True),
        ),
        _manage(
            "models/add",
            NamedBody,
            handlers.add_model,
            admin_handler=partial(handlers.add_model, by_admin=True),
        ),
        _manage(
            "models/search", SearchBody, lambda body: daemon.search_models(body.words, body.limit)
        ),
        _manage(
            "models/cancel",
            ModelBody,
            handlers.cancel_pull,
            act=lambda pull: f"stopped pulling {pull.name}",
        ),
        _post("models/give-up", ModelBody, handlers.give_up_model, act="cancelled {}".format),
        _manage("models/retry", ModelBody, handlers.retry_download),
        _manage("models/remove", RemoveBody, handlers.remove_model),
    ]


class _Handlers:
    """The handlers that do more than forward a call. Each returns its response's JSON content."""

    def __init__(self, daemon: Daemon, sign_in: SignIn) -> None:
        self._daemon = daemon
        self._sign_in = sign_in

    def _resolve_alias(self, model: str) -> str:
        return self._daemon.model_settings.resolve(model)

    def _resolve_source(self, model: str, *, by_admin: bool) -> str:
        """Return what to pin or pull. For an admin key, that is never a path."""
        source = self._daemon.model_settings.follow_alias(model)
        if by_admin:
            return resolve_public_name(self._daemon, normalize_model_name(source))
        return source

    async def get_ticket(self) -> object:
        return {"ticket": self._daemon.ticket()}

    async def create_sign_in_link(self, _: EmptyBody) -> object:
        return {"path": f"/page/enter?code={self._sign_in.create_link_code()}"}

    async def invite(self, _: EmptyBody) -> object:
        return self._daemon.invite()

    async def get_invitation(self) -> object:
        if (latest := self._daemon.invited()) is None:
            raise ApiError(404, "This machine has no open invitation", code="not_found")
        return latest

    async def join(self, body: JoinBody) -> object:
        try:
            ticket = Ticket.parse(body.ticket)
        except IdentityError as error:
            raise ApiError(400, str(error), code="bad_request") from error
        await self._daemon.join(ticket)
        return {}

    async def list_bans(self) -> object:
        banned = self._daemon.operations.member_access.banned()
        return {"bans": [{"id": ban.peer, "name": ban.name, "by": ban.by} for ban in banned]}

    async def cancel_requests(self, body: CancelBody) -> object:
        requests = self._daemon.operations.requests
        if body.id and not body.key:
            return await requests.cancel(body.id)
        if body.id or not body.key:
            raise ApiError(400, "Bad request: send either `id` or `key`", code="bad_request")
        self._daemon.api_keys.find_by_name(body.key)  # A typing error must not look like success.
        return await requests.cancel_all_of(body.key)

    async def list_keys(self) -> object:
        usage = await self._daemon.operations.usage.report(only_recent=True)
        return self._daemon.api_keys.views(usage)

    async def create_key(self, body: CreateKeyBody, *, by_admin: bool = False) -> object:
        models, warning = self._resolve_key_models(body.models)
        created = await self._daemon.api_keys.create(
            body.name,
            body.expires_in,
            models,
            body.parallel,
            shares_cache=body.shares_cache,
            no_load=body.no_load,
            tokens_per_day=body.tokens_per_day,
            max_tokens=body.max_tokens,
            role=body.role,
            by_admin=by_admin,
        )
        created = add_connection_details(created, self._daemon.sharing.status())
        if body.role != "user":
            created = msgspec.structs.replace(created, link="")  # The link opens a chat.
        return msgspec.structs.replace(created, warning=with_lines(created.warning, warning))

    async def change_key(self, body: KeyLimitsChange, *, by_admin: bool = False) -> object:
        warning = ""
        if body.models is not msgspec.UNSET:
            models, warning = self._resolve_key_models(body.models)
            body = msgspec.structs.replace(body, models=models)
        changed = await self._daemon.api_keys.change(body, by_admin=by_admin)
        return msgspec.structs.replace(changed, warning=warning)

    async def revoke_key(self, body: KeyBody, *, by_admin: bool = False) -> object:
        return await self._daemon.api_keys.revoke(body.name, by_admin=by_admin)

    async def report_usage(self, request: Request) -> Response:
        caller = get_caller(request)
        usage = self._daemon.operations.usage
        if caller.key is None or caller.may_manage:
            return _respond(request, await usage.report())
        return _respond(request, await usage.report_of_key(caller.key))

    def _resolve_key_models(self, names: tuple[str, ...]) -> tuple[tuple[str, ...], str]:
        """Return the models for a key, and a warning about those that the cluster lacks."""
        # A key keeps its models when an alias moves to another one.
        models = tuple(map(self._daemon.model_settings.follow_alias, names))
        absent = self._daemon.model_settings.list_absent_models(models)
        warnings = (
            f"The key can use {name} only after `pxd pull {shlex.quote(name)}`." for name in absent
        )
        return models, with_lines("", *warnings)

    async def get_launch_key(self, _: EmptyBody) -> object:
        return {
            "key": await self._daemon.api_keys.launch_key(self._daemon.settings.files.launch_key)
        }

    async def get_sharing_status(self) -> object:
        return self._daemon.sharing.status()

    async def pin_model(self, body: UseBody, *, by_admin: bool = False) -> object:
        result = await self._daemon.operations.served_models.pin(
            self._resolve_source(body.model, by_admin=by_admin),
            hub_only=by_admin,
            only=body.only,
            trust_code=body.trust_remote_code,
        )
        await self._end_second_loads(result)
        return result

    async def _end_second_loads(self, result: ModelChoiceResult) -> None:
        """Unload the models whose requests now go to a pinned one with the same weights."""
        table = self._daemon.model_settings.table
        planned = {model.name for model in self._daemon.status().models}
        pins = {*table.choice.names, *table.choice.outgoing}
        for model in planned.intersection(table.list_sharing(result.load)) - pins:
            if result.load in pins:
                await self._daemon.loader.unload(model)

    async def add_model(self, body: NamedBody, *, by_admin: bool = False) -> PulledModelView:
        """Pull a model, and note that in the events unless this node had pulled that version."""
        before = self._list_pulls()
        pull = await self._daemon.models.pull(
            self._resolve_source(body.model, by_admin=by_admin),
            body.name,
            replace=body.replace,
            must_fit=body.must_fit,
            hub_only=by_admin,
        )
        model = pull.variant_of or pull.name
        if model not in before or before[model] != self._list_pulls().get(model):
            self._daemon.replicated_state.announce(f"pulled {pull.name}")
        return pull

    def _list_pulls(self) -> dict[str, str]:
        """Return the latest revision of each model that this node has pulled, or is pulling."""
        table = self._daemon.model_settings.table
        revisions = {entry.name: entry.next or entry.current for entry in table.names}
        pulled = (DEMO_MODEL, *(pull.name for pull in self._daemon.status().added))
        return {name: revisions.get(name, "") for name in pulled}

    async def cancel_pull(self, body: ModelBody) -> object:
        before = self._daemon.status().variants
        name = await self._daemon.operations.downloads.cancel(self._resolve_alias(body.model))
        removed = sorted(before.keys() - self._daemon.status().variants.keys())
        notes = (f"Its variants went with it: {', '.join(removed)}.",) if removed else ()
        return msgspec.structs.replace(self._daemon.models.view_pull(name), notes=notes)

    async def give_up_model(self, body: ModelBody) -> object:
        """End all that keeps a model on its way, for the page's Cancel: its pin, its load, and its
        pulls on any machine."""
        name = self._resolve_alias(body.model)
        status = self._daemon.status()
        if any(model.name == name for model in (*status.models, *status.pending)):
            await self.unpin_model(body, unload=True)
        await self._daemon.operations.downloads.cancel_everywhere(name)
        return name

    async def retry_download(self, body: ModelBody) -> object:
        await self._daemon.operations.downloads.retry(self._resolve_alias(body.model))
        return {}

    async def unpin_model(self, body: ModelBody, *, unload: bool = False) -> object:
        """Remove a name's pin. Without `unload`, its model stays as if a request had asked for it.

        The pins of other names stay, and so does a load that one of those needs.
        """
        daemon = self._daemon
        served_models = daemon.operations.served_models
        requested = daemon.model_settings.follow_alias(body.model)
        pulls = daemon.models.pulls
        if pulls.cancel_lookups("pin", requested) and not pulls.find(requested):
            return ModelChoiceResult(requested, [*daemon.status().pinned], [], changed=False)
        is_exact = requested in (*daemon.status().pinned, *daemon.model_settings.table.variants)
        name = requested if is_exact else await daemon.loader.find(requested)
        status = daemon.status()
        load = status.load_of(name)
        pins = served_models.list_pins(name)
        # Screens show a pinned variant as its model, so that name must do as well.
        own = [name] if name in pins else [pin for pin in pins if status.model_of(pin) == name]
        result = ModelChoiceResult(name, [*status.pinned], [], False, on_demand=True, load=load)
        if own and not unload:
            daemon.loader.renew_keep_alive(load)
        for pin in own:
            result = await served_models.stop(pin)
        if others := served_models.list_pins(name):
            await self._end_second_loads(result)
            note = f"{name} shares its load with {others[0]}, which is pinned"
            if unload and not own:
                raise ChoiceError(
                    "in_use", f"{note}; `pxd stop {shlex.quote(others[0])}` ends that"
                )
            return msgspec.structs.replace(result, notes=(f"{note}.",))
        if not unload:
            return result
        daemon.loader.stop(load)
        was_loaded = load in {model.name for model in status.models if model.state != "stopping"}
        return msgspec.structs.replace(result, changed=result.changed or was_loaded, load=load)

    async def configure_model(self, body: SettingsBody) -> object:
        return await self._daemon.model_settings.change(
            body.model, body.settings, body.add_aliases, body.remove_aliases
        )

    async def create_variant(self, body: CreateVariantBody, *, by_admin: bool = False) -> object:
        base = self._resolve_source(body.definition.base, by_admin=by_admin)
        return await self._daemon.operations.variants.create(
            body.name,
            msgspec.structs.replace(body.definition, base=base),
            may_pull=body.may_pull,
            hub_only=by_admin,
        )

    async def estimate_drain_cost(self, body: DrainBody) -> DrainCost:
        return await self._daemon.operations.drains.estimate_cost(body.node, force=body.force)

    async def drain(self, body: DrainBody) -> object:
        """Drain a node, unless the drain could not finish."""
        if not body.force and (cost := await self.estimate_drain_cost(body)).blocked_by:
            message = explain_refused_drain(cost, self._daemon.status())
            raise ApiError(409, message, code="drain_refused")
        return await self._daemon.operations.drains.set(
            body.node, Drain(True, body.force, body.seconds)
        )

    async def remove_model(self, body: RemoveBody) -> object:
        remover = self._daemon.operations.remover
        if body.node is None:
            removed = await remover.remove(body.model)
        else:
            removed = await remover.free_copy(body.model, body.node)
        if act := command_events.describe_model_removal(removed):
            self._daemon.replicated_state.announce(act)
        return msgspec.structs.asdict(removed) | {"message": " ".join(describe_removal(removed))}

    async def change_sharing(self, url: str | None) -> object:
        """Share the API, at a proxy's `url` if that is not empty. None stops sharing."""
        sharing = self._daemon.sharing
        before = sharing.status()
        after = await (sharing.stop() if url is None else sharing.share(url))
        if after != before:
            act = "stopped sharing the API" if url is None else "shared the API"
            self._daemon.replicated_state.announce(act)
        return after

    async def stop_node(self, body: StopBody) -> object:
        if body.for_good:
            self._daemon.operations.former_members.ask_to_be_forgotten()
        return StopResult(self._daemon.stop(now=body.now), self._daemon.start_command)

    async def restart_node(self, body: RestartBody) -> object:
        return await self._daemon.operations.restarter.restart(body.node, now=body.now)


async def _report_role(request: Request) -> Response:
    """Tell a caller the role of its key. Without one, it may do what a user may."""
    key = get_caller(request).key
    return _respond(request, {"role": key.role if key else "user"})


def _get(path: str, handler: Callable[[], Awaitable[object]], rule: Rule = CONTROL) -> RuledRoute:
    """Make a GET route that responds with the handler's result as JSON."""

    async def respond(request: Request) -> Response:
        return _respond(request, await handler())

    return RuledRoute(f"/cluster/{path}", respond, rule)


def _post[BodyT](
    path: str,
    kind: type[BodyT],
    handler: Callable[[BodyT], Awaitable[object]],
    status: int = 200,
    rule: Rule = CONTROL,
    needs_token: Callable[[BodyT], bool] = lambda _: False,
    admin_handler: Callable[[BodyT], Awaitable[object]] | None = None,
    act: Callable[[Any], str] = lambda _: "",
) -> RuledRoute:
    """Make a POST route that decodes its body as `kind` and passes it to the handler.

    `needs_token` says for which bodies a browser's sign-in is not enough. `admin_handler` replaces
    the handler for an admin key, and `act` words its result for the events; see `command_events`.
    """

    async def respond(request: Request) -> Response:
        body = parse_body(await read_json_body(request) or b"{}", kind)
        handle = handler
        if not get_caller(request).is_owner:
            _check_admins_body(request, body)
            handle = admin_handler or handler
        if needs_token(body):
            request.app.state.sign_in.require_token(request)
        result = await handle(body)
        if text := act(result):
            request.app.state.daemon.replicated_state.announce(text)
        return _respond(request, result, status)

    return RuledRoute(f"/cluster/{path}", respond, rule, "POST")


def _manage[BodyT](
    path: str, kind: type[BodyT], handler: Callable[[BodyT], Awaitable[object]], **options: Any
) -> RuledRoute:
    """Like `_post`, for a route that admin keys may use too."""
    return _post(path, kind, handler, rule=MANAGE, **options)


def _check_admins_body(request: Request, body: object) -> None:
    """Raise `ApiError` (403) if the body names a path, or changes whose code may run."""
    if isinstance(body, UseBody) and body.trust_remote_code is not None:
        raise forbidden("an admin key may not decide whether a model's own code runs")
    if isinstance(body, ModelBody):
        refuse_paths(body.model)
        refuse_private_name(request, body.model)
    if isinstance(body, CreateKeyBody | KeyLimitsChange) and body.models is not msgspec.UNSET:
        refuse_paths(*body.models)


def _respond(request: Request, content: object, status: int = 200) -> Response:
    content = hide_models_in(content, list_hidden_names(request))
    shown = content if request.state.may_see_paths else hide_paths_in(content)
    return json_response(shown, status, NO_STORE_HEADERS)


def parse_body[BodyT](data: bytes, kind: type[BodyT]) -> BodyT:
    """Decode a JSON body as `kind`. Raises `ApiError` (400) if it does not match."""
    try:
        return msgspec.json.decode(data, type=kind)
    except DECODE_ERRORS as error:
        raise ApiError(400, f"Bad request: {error}", code="bad_request") from error
