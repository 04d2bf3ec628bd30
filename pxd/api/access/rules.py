"""Gives every route a rule: who may use it, how large a body may be, and how long it may take."""

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Literal, get_args

import msgspec
import trio
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import Message, Receive, Scope, Send

from pxd.api.access.callers import get_caller
from pxd.api.access.cors import is_from_foreign_page
from pxd.api.access.roles import require_role
from pxd.api.errors import SERVER_ERROR, ApiError, forbidden
from pxd.api_types.inference import MAX_BODY
from pxd.bounds import MAX_TIMEOUT_S
from pxd.cluster.api_keys import Role
from pxd.serving.requests.generation import Overloaded
from pxd.views.messages import with_lines

Endpoint = Callable[[Request], Awaitable[Response]]
AUTH_CHALLENGE_HEADERS = {"www-authenticate": "Bearer"}


class Rule(msgspec.Struct, frozen=True, kw_only=True):
    who: Literal["anybody", "clients", "owner"]
    """Clients need a key if the node asks for one. The owner has the control token, or a browser
    that is signed in."""
    roles: frozenset[Role] = frozenset()
    """The roles of the API keys that may use the route, also if it is the owner's."""
    max_body: int
    """In bytes."""
    timeout_s: float
    is_cpu_heavy: bool = False
    """Whether a caller's requests run one at a time, and are charged the time that they take."""


_USERS: frozenset[Role] = frozenset({"user"})
_ADMINS: frozenset[Role] = frozenset({"admin"})
_READERS = _USERS | _ADMINS
_ALL_ROLES: frozenset[Role] = frozenset(get_args(Role))

PUBLIC = Rule(who="anybody", max_body=0, timeout_s=60)
READ = Rule(who="clients", roles=_READERS, max_body=64 << 10, timeout_s=60)
RENDER = Rule(who="clients", roles=_READERS, max_body=1 << 20, timeout_s=60, is_cpu_heavy=True)
PROBE = msgspec.structs.replace(READ, roles=_ALL_ROLES)
SCRAPE = msgspec.structs.replace(RENDER, roles=_ALL_ROLES)
UPLOAD = Rule(who="clients", roles=_USERS, max_body=MAX_BODY, timeout_s=180)
# The request's own timeout comes first, and says why the time did not suffice.
GENERATE = Rule(who="clients", roles=_USERS, max_body=MAX_BODY, timeout_s=MAX_TIMEOUT_S + 120)
PULL = Rule(who="clients", roles=_USERS, max_body=64 << 10, timeout_s=MAX_TIMEOUT_S)
CREATE = msgspec.structs.replace(PULL, max_body=2 << 20)
CONTROL = Rule(who="owner", max_body=64 << 10, timeout_s=3600)
MANAGE = msgspec.structs.replace(CONTROL, roles=_ADMINS)
CONFIGURE = msgspec.structs.replace(MANAGE, max_body=2 << 20)
ACCOUNT = msgspec.structs.replace(CONTROL, roles=_ALL_ROLES, is_cpu_heavy=True)


class RuledRoute(Route):
    """A route that enforces its rule. Its app must have `daemon` and `sign_in` in its state."""

    def __init__(self, path: str, endpoint: Endpoint, rule: Rule, method: str = "GET") -> None:
        super().__init__(path, endpoint, methods=[method])
        self.rule = rule

    async def handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope)
        response_started = False
        self._check_access(request)
        request.state.max_body = self.rule.max_body  # `read_json_body` enforces it.

        async def tracked_send(message: Message) -> None:
            nonlocal response_started
            response_started = True
            await send(message)

        with trio.move_on_after(self.rule.timeout_s) as timeout:
            async with AsyncExitStack() as stack:
                if self.rule.is_cpu_heavy:
                    await stack.enter_async_context(get_caller(request).serialize_and_charge())
                await super().handle(scope, receive, tracked_send)
        if timeout.cancelled_caught and not response_started:
            message = f"The request did not finish within {self.rule.timeout_s:g} s"
            raise ApiError(504, message, type=SERVER_ERROR, code="deadline_exceeded")

    def is_authenticated(self, request: Request) -> bool:
        """Whether the request has a key, or needs none."""
        # The browser itself asks for the page, without the page's header.
        is_page = request.method == "GET" and (self.path == "/" or self.path.startswith("/page/"))
        sign_in = request.app.state.sign_in
        return get_caller(request).is_client or (is_page and sign_in.is_signed_in(request))

    def _check_access(self, request: Request) -> None:
        """Enforce who may use the route. Raises `ApiError` (401, 403) or `Overloaded`."""
        caller = get_caller(request)
        sign_in = request.app.state.sign_in
        if self.rule.who == "anybody":
            return
        if not self.is_authenticated(request):
            raise _missing_key_error()
        cors = request.app.state.daemon.settings.cors
        if caller.key is None and is_from_foreign_page(request, cors):
            raise forbidden(
                "a web page on another site sent this request; `pxd start --cors ORIGIN` "
                "allows that"
            )
        # A wrong method never reaches the endpoint: Starlette refuses it with 405.
        if not caller.is_owner and request.method in (self.methods or ()):
            if caller.key is not None:
                require_role(request, caller.key, self.rule.roles)
            elif self.rule.who == "owner":
                sign_in.require_owner(request)
        has_too_many_connections = caller.is_client and not caller.is_admitted
        if has_too_many_connections:
            raise Overloaded(
                "you are using your full share of this machine's connections; send fewer requests "
                "at once. In Open WebUI, raise the embedding batch size"
            )


def _missing_key_error() -> ApiError:
    return ApiError(
        401,
        with_lines(
            "The API key is missing or invalid",
            "Send a valid API key, as `Authorization: Bearer KEY` or `x-api-key: KEY`",
            "The person who runs pxd can create a key on the web page, under Sharing and API keys",
        ),
        code="invalid_api_key",
        headers=AUTH_CHALLENGE_HEADERS,
    )
