"""Decodes the JSON body of a request, and names the field that is wrong.

A field that would change the output is honoured or refused by name, never dropped. Fields that
change nothing here, and fields that nobody knows, are ignored. Null means the same as absence.
"""

import re
from typing import Annotated, TypeVar

import msgspec
from msgspec import Meta

from pxd.api.unsupported_fields import refuse_unsupported
from pxd.serving.requests.generation import InvalidRequest

_MAX_ERROR = 1000
_ERROR_PATH = re.compile(r" - at `\$\.?(?P<path>[^`]*)`$")
_MISSING = re.compile(r"missing required field `(?P<field>[^`]*)`")
MAX_LABEL = 4096
Label = Annotated[str, Meta(max_length=MAX_LABEL)]
"""The name of a user or a session, which is hashed for every choice."""

BodyT = TypeVar("BodyT")


def decode_body(body: bytes, kind: type[BodyT], within: str = "") -> BodyT:
    """Raises `InvalidRequest`, with `param` naming the field where there is one.

    `within` comes before the names of fields in errors.
    """
    try:
        refuse_unsupported(msgspec.json.decode(body, type=dict[str, msgspec.Raw]), kind, within)
        return msgspec.json.decode(body, type=kind)
    except msgspec.ValidationError as error:
        raise _invalid(error, within) from error
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvalidRequest(f"The request body is not valid JSON: {error}") from error
    except RecursionError as error:
        raise InvalidRequest("The request body is nested too deeply") from error


def _invalid(error: msgspec.ValidationError, within: str) -> InvalidRequest:
    """msgspec's message, with the path it names as the error's `param`."""
    text = str(error)
    found = _ERROR_PATH.search(text)
    # An entry of a map has no name of its own there.
    path = found["path"].removesuffix("[...]") if found else ""
    text = _ERROR_PATH.sub("", text)[:_MAX_ERROR]
    if missing := _MISSING.search(text):
        path = f"{path}.{missing['field']}" if path else missing["field"]
    path = within + path if path else within.rstrip(".")
    return InvalidRequest(f"{path}: {text}" if path else text, param=path or None)
