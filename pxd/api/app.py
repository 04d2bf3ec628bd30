"""Builds the HTTP API: its routes and their handlers."""

import secrets
from collections.abc import Callable, Collection

from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.types import ASGIApp, Receive, Scope, Send

from pxd.api.access.callers import IdentifyCaller
from pxd.api.access.cors import AllowOrigins
from pxd.api.access.known_hosts import KnownHosts, collect_known_host_names
from pxd.api.access.rules import (
    CREATE,
    GENERATE,
    PROBE,
    PUBLIC,
    PULL,
    RENDER,
    SCRAPE,
    Endpoint,
    RuledRoute,
)
from pxd.api.access.sign_in import SignIn
from pxd.api.daemon import Daemon
from pxd.api.dialects import (
    chat_completions,
    completions,
    embeddings,
    messages,
    ollama,
    rerank,
    responses,
)
from pxd.api.dialects.models import ModelRoutes
from pxd.api.errors import EXCEPTION_HANDLERS, CatchExceptions
from pxd.api.http.request_body import DiscardUnreadBody
from pxd.api.http.request_id import EchoRequestId
from pxd.api.http.response_counts import CountResponses, ResponseCounts
from pxd.api.routes.control_routes import control_routes
from pxd.api.routes.inference_endpoint import InferenceEndpoint
from pxd.api.routes.pull import ModelChanges
from pxd.api.routes.status_routes import StatusRoutes
from pxd.api.routes.tokenizer_routes import TokenizerRoutes

DIALECTS = (chat_completions, completions, embeddings, rerank, responses, messages, ollama)

PageRoutes = Callable[[Daemon, SignIn, Endpoint], list[RuledRoute]]
"""Builds the routes of the web page. The endpoint answers clients at `/` that are not browsers."""


def create_app(daemon: Daemon, page: PageRoutes | None = None) -> Starlette:
    # Keys the hash that hides clients' identities from other nodes.
    salt = secrets.token_bytes(16)
    dialects = [module.dialect() for module in DIALECTS]
    response_counts = ResponseCounts()
    status = StatusRoutes(daemon, response_counts)
    sign_in = SignIn(daemon.control_token, daemon.settings.files.browser_sessions)
    model_files = ModelChanges(daemon)
    model_routes = ModelRoutes(daemon).routes() + TokenizerRoutes(daemon).routes()
    for dialect in dialects:
        for path in (*dialect.routes, *dialect.stateful_routes):
            endpoint = InferenceEndpoint(daemon, dialect, path, salt)
            model_routes.append(RuledRoute(path, endpoint.__call__, GENERATE, "POST"))
    routes = [
        *model_routes,
        RuledRoute("/api/pull", model_files.pull, PULL, "POST"),
        RuledRoute("/api/create", model_files.create, CREATE, "POST"),
        RuledRoute("/api/copy", model_files.copy, PULL, "POST"),
        RuledRoute("/api/delete", model_files.delete, PULL, "DELETE"),
        *(page(daemon, sign_in, status.healthz) if page else ()),
        RuledRoute("/health", status.healthz, PUBLIC),
        RuledRoute("/healthz", status.healthz, PROBE),
        RuledRoute("/readyz", status.readyz, PROBE),
        RuledRoute("/metrics", status.metrics, SCRAPE),
        RuledRoute("/cluster/status", status.status, RENDER),
        RuledRoute("/cluster/events", status.events, RENDER),
        RuledRoute("/cluster/planning", status.planning, RENDER),
        *control_routes(daemon, sign_in),
    ]
    # The path segments that follow /v1/, such as "chat" and "models".
    below_v1 = {route.path.split("/")[2] for route in routes if route.path.startswith("/v1/")}
    app = Starlette(
        routes=routes,
        # The outermost comes first.
        middleware=[
            Middleware(CountResponses, counts=response_counts),
            Middleware(IdentifyCaller, daemon=daemon, sign_in=sign_in),
            Middleware(EchoRequestId),
            Middleware(DiscardUnreadBody),
            Middleware(CatchExceptions),
            Middleware(NormalizePath, below_v1=below_v1),
            Middleware(AllowOrigins, setting=daemon.settings.cors, app_routes=model_routes),
            Middleware(KnownHosts, names=collect_known_host_names(daemon.settings)),
        ],
        exception_handlers=EXCEPTION_HANDLERS,
    )
    app.router.redirect_slashes = False
    app.state.daemon = daemon
    app.state.sign_in = sign_in
    app.state.error_bodies = {
        dialect.path_prefix: dialect.error_body for dialect in dialects if dialect.path_prefix
    }
    return app


class NormalizePath:
    """Middleware that finds a route whether or not the client's base URL ends with `/v1`, and
    however many slashes its path has."""

    def __init__(self, app: ASGIApp, below_v1: Collection[str]) -> None:
        self._app = app
        self._below_v1 = below_v1

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http":
            scope["path"] = self._normalize(scope["path"])
        await self._app(scope, receive, send)

    def _normalize(self, path: str) -> str:
        """Return a route's own path: "/models" and "//v1/v1/models/" become "/v1/models"."""
        # A model's name may be a path itself.
        route, separator, model = path.partition("/models/")
        parts = [part for part in (route + separator).split("/") if part]
        while parts and parts[0] == "v1":
            del parts[0]
        if parts and parts[0] in self._below_v1:
            parts.insert(0, "v1")
        if model := model.rstrip("/"):
            parts.append(model)
        return "/" + "/".join(parts)
