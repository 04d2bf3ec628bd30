"""Signs a browser in by a link that works once, so that the page can do what `pxd` commands do.

The browser keeps two secrets: a cookie, and a key that the page sends in a header. Browsers send a
cookie to all ports of a host, so another program's server on this machine could learn it. The key
stays with the pages of this very port. The node saves hashes of both, which outlive a restart.

If a link is used twice, the first use may have been a thief's, so its session ends.
"""

import hashlib
import hmac
import logging
import secrets
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import msgspec
import trio
from starlette.requests import Request

from pxd.api.access.control_token import (
    CONTROL_HEADER,
    has_local_host_header,
    is_local_address,
    is_local_connection,
    require_control_token,
)
from pxd.api.access.proxies import forwarded_clients, is_forwarded, is_forwarded_from_tls
from pxd.api.errors import ApiError, forbidden
from pxd.atomic_write import write_atomically
from pxd.bounds import DECODE_ERRORS

log = logging.getLogger(__name__)

PAGE_HEADER = "X-Pxd-Page"
LINK_S = 300.0
"""How long a sign-in link is valid."""
SESSION_S = 90 * 86400
"""How long a browser stays signed in."""


class BrowserSecrets(NamedTuple):
    cookie: str
    key: str


class _Session(msgspec.Struct, frozen=True):
    """A signed-in browser, as it is saved on disk."""

    created_at: float
    """Unix time."""
    link_hash: str
    cookie_hash: str
    key_hash: str


def cookie_name(request: Request) -> str:
    """Return a name with this node's port, since the nodes on one machine share their cookies."""
    return f"pxd-{request.scope['server'][1]}"


class SignIn:
    """Keeps the sign-in links and browser sessions, and recognizes the owner's requests."""

    def __init__(self, token: str, path: Path, clock: Callable[[], float] = time.time) -> None:
        """Load the sessions that are saved at `path`. `token` is the daemon's control token."""
        self._token = token
        self._path = path
        self._clock = clock
        self._link_deadlines: dict[str, float] = {}
        """When each unused link expires, by its code."""
        self._sessions = _load_sessions(path)
        self._save_lock = trio.Lock()

    def create_link_code(self) -> str:
        """Create a sign-in link, and return its code."""
        now = self._clock()
        self._link_deadlines = {
            code: deadline for code, deadline in self._link_deadlines.items() if deadline > now
        }
        code = secrets.token_urlsafe(24)
        self._link_deadlines[code] = now + LINK_S
        return code

    async def redeem_link_code(self, request: Request, code: str) -> BrowserSecrets:
        """Redeem a link's code for a session. Raises `ApiError` (403) if it is used or expired."""
        _require_private(request)
        now = self._clock()
        for session in self._sessions:
            if session.link_hash == _hash(code) and now < session.created_at + LINK_S:
                # The link is used a second time. The first use may have been a thief's.
                self._sessions.remove(session)
                await self._save_sessions()
                raise forbidden(
                    "this link was already used, and that session is now signed out; `pxd open` "
                    "creates a new one"
                )
        deadline = self._link_deadlines.pop(code, None)
        if deadline is None or deadline <= now:
            raise forbidden("this link has expired; `pxd open` creates a new one")
        cookie = secrets.token_urlsafe(32)
        key = secrets.token_urlsafe(32)
        session = _Session(
            created_at=now, link_hash=_hash(code), cookie_hash=_hash(cookie), key_hash=_hash(key)
        )
        self._sessions = [*self._unexpired_sessions(), session]
        await self._save_sessions()
        return BrowserSecrets(cookie, key)

    async def sign_out(self, request: Request) -> None:
        """End the session of the request's cookie."""
        ended = self._find_session(request)
        self._sessions = [session for session in self._sessions if session != ended]
        await self._save_sessions()

    def is_signed_in(self, request: Request) -> bool:
        """Whether the request comes from a browser that is signed in."""
        return self._find_session(request) is not None

    def is_owner(self, request: Request) -> bool:
        """Whether the request is the owner's, as `require_owner` demands."""
        try:
            self.require_owner(request)
        except ApiError:
            return False
        return True

    def require_token(self, request: Request) -> None:
        """Raise `ApiError` (403) unless the request has the control token."""
        require_control_token(request, self._token)

    def require_owner(self, request: Request) -> None:
        """Raise `ApiError` (403) unless the request may control the daemon.

        The `pxd` command sends the control token. The page sends both secrets of its session.
        """
        is_from_page = CONTROL_HEADER not in request.headers and PAGE_HEADER in request.headers
        if not is_from_page:
            self.require_token(request)
            return
        _require_private(request)
        session = self._find_session(request)
        key = request.headers[PAGE_HEADER]
        if session is None or not hmac.compare_digest(
            _hash(key).encode(), session.key_hash.encode()
        ):
            raise forbidden("this browser is not signed in; run `pxd open`")
        if not _is_same_origin(request):
            raise forbidden("only pxd's own web page may do this")

    def _find_session(self, request: Request) -> _Session | None:
        """Return the session of the request's cookie, if it is valid."""
        cookie_hash = _hash(request.cookies.get(cookie_name(request), ""))
        for session in self._unexpired_sessions():
            if session.cookie_hash == cookie_hash:
                return session
        return None

    def _unexpired_sessions(self) -> list[_Session]:
        now = self._clock()
        return [session for session in self._sessions if now < session.created_at + SESSION_S]

    async def _save_sessions(self) -> None:
        async with self._save_lock:
            content = msgspec.json.encode(self._sessions)
            try:
                await trio.to_thread.run_sync(write_atomically, self._path, content)
            except OSError as error:
                # The owner must be able to sign in with a full disk, in order to remove models.
                log.warning("cannot save the browser sessions for the next start: %s", error)


def _is_same_origin(request: Request) -> bool:
    """Whether the page that sent the request was served by this node."""
    node_origin = f"{request.url.scheme}://{request.headers.get('host', '')}"
    # A proxy changes what this node takes for its origin, but not what the browser says.
    if site := request.headers.get("sec-fetch-site"):
        return site == "same-origin"
    return request.headers.get("origin", node_origin) == node_origin


def _load_sessions(path: Path) -> list[_Session]:
    try:
        return msgspec.json.decode(path.read_bytes(), type=list[_Session])
    except FileNotFoundError:
        return []
    except (OSError, *DECODE_ERRORS) as error:
        log.warning("cannot read %s, so all browsers are signed out: %s", path, error)
        return []


def _hash(secret: str) -> str:
    return hashlib.sha256(secret.encode()).hexdigest()


def is_encrypted(request: Request) -> bool:
    """Whether the browser speaks TLS, with this node or with a proxy on this machine."""
    by_proxy = is_forwarded_from_tls(request) and is_local_connection(request)
    return request.url.scheme == "https" or by_proxy


def _require_private(request: Request) -> None:
    """Raises `ApiError` 403 if others on the network could read the request's secrets."""
    clients = forwarded_clients(request)
    proxy_hides_client = is_forwarded(request) and not clients
    is_local = (
        is_local_connection(request)
        and has_local_host_header(request)
        and not proxy_hides_client
        and all(is_local_address(request, client) for client in clients)
    )
    if not (is_local or is_encrypted(request)):
        raise forbidden(
            "signing in works only at this machine's own address, or over TLS: with --tls-cert, or "
            "through a proxy on this machine that sends `X-Forwarded-Proto: https`"
        )
