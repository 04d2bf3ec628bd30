"""Reads text and API keys from stdin, arguments and the environment."""

__lazy_modules__ = ["pxd.cluster.api_keys"]

import os
import re

from pxd.cli.options import UsageError, warn
from pxd.cluster.api_keys import SECRET_PREFIX
from pxd.text import BYTE_ORDER_MARK, TextError, decode_user_text, strip_saved

VISIBLE_ASCII = re.compile(r"[!-~]*")
_LOCALE_VARIABLES = ("LANGUAGE", "LC_ALL", "LC_CTYPE", "LANG")
_SURROGATE = re.compile(r"[\udc80-\udcff]")


def check_encoding(name: str) -> None:
    """Raise `UsageError` unless Python knows a text encoding of this name."""
    try:
        "".encode(name)
    except (LookupError, ValueError) as error:
        examples = "utf-8, windows-1250 or big5"
        raise UsageError(f"--encoding: {name!r} is unknown; name one such as {examples}") from error


def decode_input(data: bytes, source: str, encoding: str = "", advice: str = "") -> str:
    """Decode the text from `source`, and report a guessed encoding. Raises `UsageError`."""
    locales = ":".join(os.environ.get(name, "") for name in _LOCALE_VARIABLES).split(":")
    try:
        decoded = decode_user_text(data, locales, encoding)
    except TextError as error:
        raise UsageError(f"{source}: {error}{'' if encoding else advice}") from error
    if decoded.notice:
        warn(f"{source} was {decoded.notice}. `pxd run --encoding NAME` chooses another encoding.")
    return decoded.text


def decode_argument(text: str, source: str, encoding: str = "") -> str:
    """Decode an argument, which may hold a file's bytes, as in "$(cat FILE)"."""
    # Python has decoded it already, and has kept undecodable bytes as surrogates.
    if _SURROGATE.search(text):
        text = decode_input(text.encode(errors="surrogateescape"), source, encoding)
    # The shell strips only the \n of a last \r\n.
    return text.removeprefix(BYTE_ORDER_MARK).replace("\r\n", "\n").removesuffix("\r")


def parse_api_key(text: str, source: str) -> str:
    """Return a key that fits into a header. Raises `UsageError`, which does not show the key."""
    key = strip_saved(text)
    if not VISIBLE_ASCII.fullmatch(key):
        raise UsageError(f"{source} has a space or a special character; copy the key again")
    return key


def read_api_key() -> str:
    """Return the key in the environment; empty if there is none. Raises `UsageError`."""
    return parse_api_key(os.environ.get("PXD_API_KEY", ""), "PXD_API_KEY")


def read_users_api_key() -> str:
    """Return PXD_API_KEY; empty if it is unset or a placeholder, which a node would ignore."""
    key = read_api_key()
    return key if key.startswith(SECRET_PREFIX) else ""
