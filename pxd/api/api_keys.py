"""Checks the API key of each request, if this node requires one, and applies its limits."""

import base64
from contextlib import suppress

from starlette.requests import Request
from starlette.types import ASGIApp, Receive, Scope, Send

from pxd.api.daemon import Daemon
from pxd.api.errors import ApiError, from_request_error
from pxd.api.sign_in import SignIn
from pxd.cluster.api_keys import ApiKey
from pxd.models.catalogue import asked_for
from pxd.serving.requests.generation import RequestError

OPEN_PATHS = frozenset({"/health", "/page/enter"})
"""What anybody may ask for. The second takes the code of a link that signs a browser in."""


class AskForKey:
    """Middleware that leaves the request's key, or None, in `request.state.api_key`.

    Where no key is needed, one that is valid still counts, with its limits. The `pxd` command of
    the daemon's own user needs none, nor does a browser that is signed in.
    """

    def __init__(self, app: ASGIApp, daemon: Daemon, sign_in: SignIn, *, asks: bool) -> None:
        self._app, self._daemon, self._sign_in = app, daemon, sign_in
        self._asks = asks

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        request = Request(scope)
        key = request.state.api_key = self._key(request)
        if key is None and not self._may_enter(request):
            browser = "text/html" in request.headers.get("accept", "")
            way = 'Basic realm="pxd: the password is an API key"' if browser else "Bearer"
            error = ApiError(
                401,
                "Send a valid API key, as `Authorization: Bearer KEY` or `x-api-key: KEY`; "
                "`pxd key create NAME` makes one on any machine of the cluster",
                code="invalid_api_key",
                headers={"www-authenticate": way},
            )
            await error.response(request)(scope, receive, send)
        elif key is None or request.method != "POST" or scope["path"].startswith("/page/"):
            await self._app(scope, receive, send)
        else:
            try:
                with self._daemon.api_keys.request(key):
                    await self._app(scope, receive, send)
            except RequestError as error:
                await from_request_error(error).response(request)(scope, receive, send)

    def _key(self, request: Request) -> ApiKey | None:
        scheme, _, told = request.headers.get("authorization", "").partition(" ")
        told = told.strip()
        if scheme.lower() == "basic":
            # A browser asks for a name and a password. The password is the key.
            with suppress(ValueError):
                told = base64.b64decode(told).decode().partition(":")[2]
        shown = (
            told if scheme.lower() in ("basic", "bearer") else "",
            request.headers.get("x-api-key", ""),
        )
        found = (self._daemon.api_keys.find(secret) for secret in shown if secret)
        return next(filter(None, found), None)

    def _may_enter(self, request: Request) -> bool:
        path = request.scope["path"]
        if not self._asks or path in OPEN_PATHS:
            return True
        # The browser itself asks for these, without the page's header.
        own = request.method == "GET" and (path == "/" or path.startswith("/page/"))
        if own and self._sign_in.may_look(request):
            return True
        try:
            self._sign_in.require(request)
        except ApiError:
            return False
        return True


def permitted(request: Request, daemon: Daemon, asked: str | None) -> str | None:
    """The name of the model that a request gets if it asks for `asked`. Raises `ApiError` if its
    key is for other models."""
    key: ApiKey | None = request.state.api_key
    if key is None or not key.models:
        return asked
    served = {model.name: model.source for model in daemon.status().models}
    allowed = {name for each in key.models if (name := asked_for(each, served))}
    names = (asked,) if asked else key.models
    found = next(filter(None, (asked_for(each, served) for each in names)), None)
    if found is None and asked in key.models:
        # The ingress says why it is not served, and when to ask again.
        return asked
    if found not in allowed:
        raise ApiError(
            403,
            f"The API key {key.name} is for {', '.join(key.models)} only",
            type="permission_error",
            param="model",
            code="model_not_allowed",
        )
    return found
