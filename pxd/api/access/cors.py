"""Lets the origins in `--cors` use the API, and desktop apps its models. No web page has the origin
of a desktop app."""

import re
from collections.abc import Sequence
from fnmatch import fnmatchcase

from starlette.datastructures import Headers
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import Request
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send

DESKTOP_APPS = "app://*,tauri://*,vscode-webview://*,vscode-file://*"
_IPV4 = re.compile(r"[0-9.*?]+")


def _is_listed(origin: str, setting: str) -> bool:
    """Whether an origin matches one of these comma-separated patterns."""
    return bool(origin) and any(_matches(origin, pattern.strip()) for pattern in setting.split(","))


def _matches(origin: str, pattern: str) -> bool:
    """Match with * for any text, unless that extends a host into somebody else's domain."""
    # Brackets are those of an IPv6 address.
    if not fnmatchcase(origin, pattern.replace("[", "[[]")):
        return False
    host = _parse_host(origin)
    host_pattern = _parse_host(pattern)
    if host_pattern == "*":
        return True
    if _IPV4.fullmatch(host_pattern):
        return bool(_IPV4.fullmatch(host))
    return not host_pattern.endswith("*") or host.count(".") == host_pattern.count(".")


def _parse_host(origin: str) -> str:
    return origin.rpartition("://")[2].partition(":")[0]


class AllowOrigins:
    """Middleware that adds CORS headers. Desktop apps get them only for `app_routes`."""

    def __init__(self, app: ASGIApp, setting: str, app_routes: Sequence[Route]) -> None:
        self._app = app
        self._with_cors = CORSMiddleware(
            app, allow_origin_regex=".+", allow_methods=["*"], allow_headers=["*"]
        )
        self._setting = setting
        self._app_routes = app_routes

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        is_allowed = scope["type"] == "http" and self._is_allowed(scope)
        app = self._with_cors if is_allowed else self._app
        await app(scope, receive, send)

    def _is_allowed(self, scope: Scope) -> bool:
        origin = Headers(scope=scope).get("origin", "")
        if _is_listed(origin, self._setting):
            return True
        matches = (route.path_regex.match(scope["path"]) for route in self._app_routes)
        return _is_listed(origin, DESKTOP_APPS) and any(matches)


def is_from_foreign_page(request: Request, setting: str) -> bool:
    """Whether a web page sent the request that is neither the node's own nor listed in `setting`.

    This relies on the `Sec-Fetch-*` headers, which browsers send only to loopback and over TLS.
    """
    headers = request.headers
    if headers.get("sec-fetch-site") not in ("cross-site", "same-site"):
        return False
    if request.scope["path"] == "/" and headers.get("sec-fetch-dest") == "document":
        return False  # Somebody follows a link to the node's page.
    # An image or a frame names no origin, and a page's `fetch` always does. Desktop apps and
    # extensions name none either, or one with a scheme of their own.
    default_origin = "" if headers.get("sec-fetch-mode") == "cors" else "null"
    origin = headers.get("origin", default_origin)
    is_page = origin == "null" or origin.startswith(("http:", "https:"))
    return is_page and not _is_listed(origin, setting)
