"""Signs a browser in by a link that works once, so that the page can do what `pxd` commands do.

The browser keeps two secrets: a cookie, and a key that the page sends in a header. Browsers send a
cookie to all ports of a host, so another program's server on this machine could learn it. The key
stays with the pages of this very port.
"""

import hmac
import secrets

import msgspec
import trio
from starlette.requests import Request

from pxd.api.access.control_token import (
    CONTROL_HEADER,
    comes_from_here,
    is_called_as_here,
    is_here,
    require_control,
)
from pxd.api.access.proxies import forwarded_clients, is_forwarded, is_forwarded_from_tls
from pxd.api.errors import ApiError, forbidden

PAGE_HEADER = "X-Pxd-Page"
LINK_S = 300.0
"""How long a sign-in link is valid."""
UNUSED_S = 86400.0
"""A session expires after being unused for this long."""


class BrowserSession(msgspec.Struct):
    """The two secrets of a signed-in browser. It expires at `ends`, on trio's clock."""

    ends: float
    cookie: str
    key: str


class _Link(msgspec.Struct):
    ends: float
    session: BrowserSession | None = None
    """The session that this link has opened; None while it is unused."""


def cookie_name(request: Request) -> str:
    """Return a name with this node's port, since the nodes on one machine share their cookies."""
    return f"pxd-{request.scope['server'][1]}"


class SignIn:
    """Keeps the sign-in links and browser sessions, and recognizes the owner's requests."""

    def __init__(self, token: str) -> None:
        self._token = token
        self._links: dict[str, _Link] = {}
        self._sessions: dict[str, BrowserSession] = {}

    def link(self) -> str:
        """Create a sign-in link, and return its code."""
        now = trio.current_time()
        self._links = {code: link for code, link in self._links.items() if link.ends > now}
        code = secrets.token_urlsafe(24)
        self._links[code] = _Link(now + LINK_S)
        return code

    def enter(self, request: Request, code: str) -> BrowserSession:
        """Redeem a link's code for a session. Raises `ApiError` (403) if it is used or expired."""
        _require_private(request)
        now = trio.current_time()
        link = self._links.get(code)
        if link is None or link.ends <= now:
            raise forbidden("this link has expired; `pxd open` creates a new one")
        if link.session is not None:
            # Other users can see a browser's arguments, and one of them may have been first.
            self._sessions.pop(link.session.cookie, None)
            raise forbidden(
                "this link was already used, and that session is now signed out; `pxd open` "
                "creates a new one"
            )
        self._sessions = {
            cookie: session for cookie, session in self._sessions.items() if session.ends > now
        }
        session = BrowserSession(
            ends=now + UNUSED_S, cookie=secrets.token_urlsafe(32), key=secrets.token_urlsafe(32)
        )
        link.session = self._sessions[session.cookie] = session
        return session

    def is_signed_in(self, request: Request) -> bool:
        """Whether the request comes from a browser that is signed in."""
        return self._session(request) is not None

    def controls(self, request: Request) -> bool:
        """Whether the request is the owner's, as `require` demands."""
        try:
            self.require(request)
        except ApiError:
            return False
        return True

    def require(self, request: Request) -> None:
        """Raise `ApiError` (403) unless the request may control the daemon.

        The `pxd` command sends the control token. The page sends both secrets of its session.
        """
        if CONTROL_HEADER in request.headers or PAGE_HEADER not in request.headers:
            require_control(request, self._token)
            return
        _require_private(request)
        session = self._session(request)
        key = request.headers[PAGE_HEADER]
        if session is None or not hmac.compare_digest(key.encode(), session.key.encode()):
            raise forbidden("this browser is not signed in; run `pxd open`")
        node_origin = f"{request.url.scheme}://{request.headers.get('host', '')}"
        # A proxy changes what this node takes for its origin, but not what the browser says.
        if site := request.headers.get("sec-fetch-site"):
            is_same_origin = site == "same-origin"
        else:
            is_same_origin = request.headers.get("origin", node_origin) == node_origin
        if not is_same_origin:
            raise forbidden("only the node's own web page may do this")

    def _session(self, request: Request) -> BrowserSession | None:
        """Return the session of the request's cookie, if it is valid, and extend it."""
        now = trio.current_time()
        session = self._sessions.get(request.cookies.get(cookie_name(request), ""))
        if session is None or session.ends <= now:
            return None
        session.ends = now + UNUSED_S
        return session


def is_encrypted(request: Request) -> bool:
    """Whether the browser speaks TLS, with this node or with a proxy on this machine."""
    by_proxy = is_forwarded_from_tls(request) and comes_from_here(request)
    return request.url.scheme == "https" or by_proxy


def _require_private(request: Request) -> None:
    """Raises `ApiError` 403 if others on the network could read the request's secrets."""
    clients = forwarded_clients(request)
    proxy_hides_client = is_forwarded(request) and not clients
    is_local = (
        comes_from_here(request)
        and is_called_as_here(request)
        and not proxy_hides_client
        and all(is_here(request, client) for client in clients)
    )
    if not (is_local or is_encrypted(request)):
        raise forbidden(
            "signing in works only at this machine's own address, or over TLS: with --tls-cert, or "
            "through a proxy on this machine that sends `X-Forwarded-Proto: https`"
        )
