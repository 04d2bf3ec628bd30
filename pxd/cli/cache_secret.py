"""Gives `pxd launch` and `pxd run` a private prompt cache on a node that is not the user's.

A node that needs no API key gives each secret that it is sent a cache of its own.
"""

__lazy_modules__ = ["pxd.cluster.api_keys"]

import hmac
import secrets
from pathlib import Path

from pxd.cli.find_daemon import configured_data_dir, find_daemon
from pxd.cli.http_client import Client
from pxd.cli.options import warn
from pxd.cli.user_input import read_users_api_key
from pxd.cluster.api_keys import SECRET_PREFIX
from pxd.identity import IdentityError, read_or_make_key
from pxd.settings import DataFiles, NoHome


def make_private_client(node: str | None, data_dir: Path | None) -> Client:
    """Return a client that sends the control token, the user's API key, or else a secret."""
    daemon = find_daemon(node, data_dir)
    has_credentials = daemon.token or read_users_api_key()
    return Client(
        node, data_dir, "" if has_credentials else derive_cache_secret(daemon.url, data_dir)
    )


def derive_cache_secret(url: str, data_dir: Path | None) -> str:
    """Return what this user sends to the node at `url` in place of a key.

    It differs between nodes, so the owner of one cannot probe this user's cache on another.
    """
    try:
        files = DataFiles(data_dir or configured_data_dir())
        files.root.mkdir(mode=0o700, parents=True, exist_ok=True)
        seed = read_or_make_key(files.cache_key)
    except (OSError, NoHome, IdentityError) as error:
        warn(f"the next run will not find this one's prompt cache: {error}")
        seed = secrets.token_bytes()
    return SECRET_PREFIX + hmac.digest(seed, url.encode(), "sha256").hex()
