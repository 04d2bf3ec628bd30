"""Decodes the JSON body of a request, and names the field that is wrong.

A field that would change the output is honored or refused by name, never dropped. Fields that
change nothing here, and fields that nobody knows, are ignored. Null means the same as absence.
"""

import re
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from pxd.api.http.body_size import check_text_size
from pxd.api.parsing.foreign_fields import refuse_foreign
from pxd.api.parsing.unsupported_fields import refuse_unsupported
from pxd.serving.requests.generation import InvalidRequest

_MAX_ERROR = 1000
_ERROR_PATH = re.compile(r" - at `\$\.?(?P<path>[^`]*)`$")
_MISSING = re.compile(r"missing required field `(?P<field>[^`]*)`")
MAX_LABEL = 4096
Label = Annotated[str, Meta(max_length=MAX_LABEL)]
"""The name of a user or a session, which is hashed for every choice."""


class EncodedFile:
    """A field with a file's base64 or URL, as a string or in an object. Unlike other strings it
    does not count as text, so `text` must not end up in a prompt."""

    def __init__(self, text: str) -> None:
        self.text = text

    def take(self) -> str:
        """Return the text, and no longer keep it in memory."""
        text = self.text
        self.text = ""
        return text


def decode_json[BodyT](text: bytes, kind: type[BodyT]) -> BodyT:
    """Decode JSON as `kind`, which may have `EncodedFile` fields.

    Raises msgspec's errors, and `ApiError` (413) if there is too much text outside those fields.
    """
    files = []

    def as_file(_: type[Any], value: object) -> EncodedFile:
        if isinstance(value, dict):
            value = value.get("url") or value.get("file_data") or value.get("data") or ""
        if not isinstance(value, str):
            raise TypeError("Expected a string with base64 or a URL")
        files.append(EncodedFile(value))
        return files[-1]

    # Like other servers, take 2.0 for an integer.
    decoded = msgspec.json.decode(text, type=kind, dec_hook=as_file, strict=False)
    check_text_size(text, len(text) - sum(len(file.text) for file in files))
    return decoded


def decode_body[BodyT](
    body: bytes, kind: type[BodyT], param_prefix: str = "", *, refuses_foreign: bool = False
) -> BodyT:
    """Decode a request's body as `kind`, and refuse the fields that pxd does not support.

    Args:
        param_prefix: A prefix for field names in errors, such as "options.".
        refuses_foreign: Whether to refuse the fields of pxd's other APIs, too.

    Raises:
        InvalidRequest: The body is invalid. `param` names the field, if there is one.
        ApiError: The body has too much text (413).
    """
    try:
        fields = msgspec.json.decode(body, type=dict[str, msgspec.Raw])
        refuse_unsupported(fields, kind, param_prefix)
        decoded = decode_json(body, kind)
        if refuses_foreign:
            refuse_foreign(fields, kind)
        return decoded
    except msgspec.ValidationError as error:
        raise _to_invalid_request(error, param_prefix) from error
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvalidRequest(f"The request body is not valid JSON: {error}") from error
    except RecursionError as error:
        raise InvalidRequest("The request body is nested too deeply") from error


def _to_invalid_request(error: msgspec.ValidationError, param_prefix: str) -> InvalidRequest:
    """Convert msgspec's error. The path in its message becomes the `param`."""
    text = str(error)
    match = _ERROR_PATH.search(text)
    # msgspec writes "[...]" in place of a map's key.
    path = match["path"].removesuffix("[...]") if match else ""
    text = _ERROR_PATH.sub("", text)[:_MAX_ERROR]
    if missing := _MISSING.search(text):
        path = f"{path}.{missing['field']}" if path else missing["field"]
    path = param_prefix + path if path else param_prefix.rstrip(".")
    return InvalidRequest(f"{path}: {text}" if path else text, param=path or None)


def first_not_none[ValueT](*values: ValueT | None) -> ValueT | None:
    """Return the first value that is set, for a setting that has several names."""
    for value in values:
        if value is not None:
            return value
    return None
