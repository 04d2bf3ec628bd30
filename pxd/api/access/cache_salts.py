"""Chooses the salt of a caller's prefix cache, which is the same after a restart.

Whoever shares a salt can probe the others' prompts from `cached_tokens`. So only the users of one
key, of one account or of one address share a salt, and the keys that ask for it.
"""

import hashlib
from collections.abc import Iterable

import msgspec
from starlette.requests import Request

from pxd.api.access.accounts import find_account, find_connecting_account
from pxd.api.access.control_token import CONTROL_HEADER
from pxd.api.access.proxies import forwarded_clients
from pxd.api.access.sign_in import PAGE_HEADER
from pxd.cluster.api_keys import SECRET_PREFIX, ApiKey

SHARED_SALT = b"shared"
"""The salt of the keys with `--share-cache`."""


def choose_salt(
    request: Request, key: ApiKey | None, secrets: Iterable[str], node_id: str, *, is_owner: bool
) -> bytes:
    """Return the salt of a request. `secrets` are what it offers as its API key."""
    if key:
        return SHARED_SALT if key.uses_common_cache else key.hash
    if is_owner:
        return _make_salt("owner", node_id)
    # A node that needs no key also serves a client with a secret that it does not know: a revoked
    # key, an ended sign-in, or the one that `pxd launch` makes up. Whoever has it gets a cache of
    # their own, and not the one that they had. Placeholders such as the key "none" are no secrets.
    unknown = [secret for secret in secrets if secret.startswith(SECRET_PREFIX)]
    unknown += filter(None, map(request.headers.get, (CONTROL_HEADER, PAGE_HEADER)))
    if unknown:
        return _make_salt("secret", unknown[0])
    # The same user id or private address means somebody else at another node.
    if (account := find_account(request)) is not None:
        return _make_salt("account", node_id, str(account))
    # A client can add to the addresses that a proxy reports, but cannot leave out its own. Another
    # account on this machine can pose as a proxy, but not as the account that runs the real one.
    proxy_account = str(find_connecting_account(request))
    address = request.client.host if request.client else ""
    reported = *forwarded_clients(request), *request.headers.getlist("forwarded")
    return _make_salt("address", node_id, address, proxy_account, *reported)


def _make_salt(*parts: str) -> bytes:
    encoded = [part.encode(errors="replace") for part in parts]
    return hashlib.sha256(msgspec.msgpack.encode(encoded)).digest()
