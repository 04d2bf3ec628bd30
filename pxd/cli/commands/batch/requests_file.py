"""Reads a job's input: a request on each line, in OpenAI's batch format."""

import codecs
import hashlib
import json
import os
import re
import shlex
import shutil
import stat
import tempfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import msgspec

from pxd.api_types.inference import MAX_BODY, MAX_TEXT_BYTES
from pxd.bounds import DECODE_ERRORS, Name
from pxd.cli.options import CommandError, UsageError
from pxd.text import TextError, decode_utf8
from pxd.views.formats import format_list
from pxd.views.messages import with_lines

URLS = ("/v1/chat/completions", "/v1/completions", "/v1/responses", "/v1/embeddings")
ID_PREFIX = "batch_req_"
MAX_LINE_BYTES = MAX_BODY + (64 << 10)
PREFIX_BLOCK_BYTES = 256
"""About one block of the KV cache."""
MAX_PREFIX_BYTES = 256 << 10

_FILE_FIELD = re.compile(rb'"(?:url|image_url|file_data|data)":"[^"]*"')
_SKIP_BYTES = 1 << 20
_SURROGATE = re.compile(r"[\ud800-\udfff]")
_MAX_EXACT_FLOAT = 2**53

CustomId = str | int | float
"""A table's column of whole numbers becomes floats, such as 7.0, once it has had an empty cell."""


class LineError(Exception):
    """A line cannot be used. The message follows its number."""


class _Line(msgspec.Struct, forbid_unknown_fields=True):
    custom_id: CustomId
    url: str
    body: msgspec.Raw
    method: str = "POST"


class _Body(msgspec.Struct):
    """The fields that matter before a request is sent. The node checks all others."""

    model: Name | None = None
    stream: bool | None = None
    temperature: Any = None
    tools: msgspec.Raw = msgspec.Raw()
    instructions: msgspec.Raw = msgspec.Raw()
    messages: msgspec.Raw = msgspec.Raw()
    prompt: msgspec.Raw = msgspec.Raw()
    input: msgspec.Raw = msgspec.Raw()


class BatchRequest(NamedTuple):
    id: str
    """A digest of the request. In the output, it proves which request a line answers."""
    custom_id: CustomId
    url: str
    body: bytes
    model: str
    """Requests that name none share a value if they get the same default model."""
    prefix_key: bytes
    """Sorts requests with a common prefix next to each other."""
    names_model: bool
    is_greedy: bool

    def with_model(self, model: str) -> "BatchRequest":
        """Return the request with `model` in its body. Its `id` stays."""
        fields = msgspec.json.decode(self.body, type=dict[str, msgspec.Raw])
        return self._replace(body=msgspec.json.encode({**fields, "model": model}), names_model=True)


class LineLocation(NamedTuple):
    number: int
    offset: int
    size: int


def parse_request(data: bytes) -> BatchRequest | None:
    """Parse a line; None if it is blank. Raises `LineError`."""
    if len(data) > MAX_LINE_BYTES:
        raise _too_large_error(MAX_BODY)
    try:
        text = decode_utf8(data).strip()
    except TextError as error:
        raise LineError("it is not UTF-8; save the file as UTF-8") from error
    if not text:
        return None
    if not text.startswith("{"):
        raise LineError("it is not a JSON object; write each request as one, on one line")
    try:
        line = msgspec.json.decode(text, type=_Line)
        body = msgspec.json.format(bytes(line.body), indent=-1)
    except msgspec.ValidationError as error:
        raise LineError(str(error)) from error
    except RecursionError as error:
        raise LineError("it is nested too deeply") from error
    except DECODE_ERRORS as error:
        raise LineError(_explain_invalid_json(text, error)) from error
    number = line.custom_id
    if isinstance(number, float) and not (number.is_integer() and abs(number) < _MAX_EXACT_FLOAT):
        raise LineError("`custom_id` must be a string or a whole number")
    if line.method.upper() != "POST":
        raise LineError("`method` must be POST")
    # Azure's files leave out the version.
    url = "/v1/" + line.url.strip("/").removeprefix("v1/")
    if url not in URLS:
        raise LineError(f"`url` must be {format_list(URLS, len(URLS), 'or')}")
    fields = _check_body(body)
    digest = hashlib.sha256(msgspec.json.encode((line.custom_id, url)) + body).hexdigest()
    prompt = (fields.tools, fields.instructions, fields.messages, fields.prompt, fields.input)
    return BatchRequest(
        id=ID_PREFIX + digest[:32],
        custom_id=line.custom_id,
        url=url,
        body=_turn_off_storing(body) if url == "/v1/responses" else body,
        model=fields.model or (url if url == "/v1/embeddings" else ""),
        prefix_key=_build_prefix_key(b"".join(prompt)),
        names_model=bool(fields.model),
        is_greedy=fields.temperature == 0,
    )


def _explain_invalid_json(text: str, error: Exception) -> str:
    """Name what Python and JavaScript write without complaint, although JSON does not allow it."""
    constants: list[str] = []
    try:
        content = json.dumps(json.loads(text, parse_constant=constants.append), ensure_ascii=False)
    except (ValueError, RecursionError):
        content = ""
    if constants:
        origin = ", and often stands for a table's empty cell" if constants[0] == "NaN" else ""
        return f"it has {constants[0]}, which is not JSON{origin}; replace that value"
    if half := _SURROGATE.search(content):
        return (
            f"it has \\u{ord(half[0]):04x}, which is half of a character such as an emoji (a lone "
            "surrogate); the text was probably cut there, so remove that escape"
        )
    return f"it is not valid JSON: {error}"


def _check_body(body: bytes) -> _Body:
    if len(body) > MAX_BODY:
        raise _too_large_error(MAX_BODY)
    if len(body) > MAX_TEXT_BYTES and len(_FILE_FIELD.sub(b"", body)) > MAX_TEXT_BYTES:
        raise _too_large_error(MAX_TEXT_BYTES, ", not counting images")
    try:
        fields = msgspec.json.decode(body, type=_Body, strict=False)
    except DECODE_ERRORS as error:
        raise LineError(f"`body`: {error}") from error
    if fields.stream:
        raise LineError("a batch cannot stream; remove `stream` from the body")
    return fields


def _turn_off_storing(body: bytes) -> bytes:
    """Make `store` false by default, or a job would push its key's conversations out of the node's
    store of responses."""
    fields = msgspec.json.decode(body, type=dict[str, msgspec.Raw])
    return msgspec.json.encode({"store": False, **fields})


def _too_large_error(limit: int, suffix: str = "") -> LineError:
    return LineError(f"the request is larger than the API's limit of {limit >> 20} MiB{suffix}")


def _build_prefix_key(prompt: bytes) -> bytes:
    """Return the prompt's first block, and a checksum of each further one. That groups prompts as
    sorting their whole text would, with a 64th of the bytes."""
    starts = range(PREFIX_BLOCK_BYTES, min(len(prompt), MAX_PREFIX_BYTES), PREFIX_BLOCK_BYTES)
    checksums = (zlib.crc32(prompt[start : start + PREFIX_BLOCK_BYTES]) for start in starts)
    return prompt[:PREFIX_BLOCK_BYTES] + b"".join(checksum.to_bytes(4) for checksum in checksums)


class RequestsFile:
    """An open input. Only one line at a time is in memory."""

    def __init__(self, path: Path, file: BinaryIO) -> None:
        self.path = path
        self._file = file

    def iter_lines(self) -> Iterator[tuple[LineLocation, bytes]]:
        """Yield every line. One beyond `MAX_LINE_BYTES` is cut off just after that limit."""
        number = offset = 0
        has_begun = False
        while data := self._file.readline(MAX_LINE_BYTES + 1):
            number += 1
            if number == 1 and b"\0" in data:
                # Every line of UTF-16 or of an archive would be reported.
                raise UsageError(f"{self.path} is not UTF-8 text; save it as UTF-8, uncompressed")
            if not has_begun and (start := data.removeprefix(codecs.BOM_UTF8).lstrip()):
                has_begun = True
                self._refuse_other_json(start)
            size = len(data)
            rest = data
            while rest and not rest.endswith(b"\n"):
                rest = self._file.readline(_SKIP_BYTES)
                size += len(rest)
            yield LineLocation(number, offset, size), data
            offset += size

    def _refuse_other_json(self, first_line: bytes) -> None:
        """Name the one fault of a file in which every line would be reported."""
        if first_line.startswith(b"["):
            kind, selector = "a JSON array", ".[]"
        elif first_line.rstrip() == b"{":
            kind, selector = "indented JSON", "."
        else:
            return
        raise UsageError(
            with_lines(
                f"{self.path} is {kind}, but a job needs JSON Lines: one request on each line",
                f"Convert it: `jq -c '{selector}' {shlex.quote(str(self.path))} > lines.jsonl`",
            )
        )

    def read(self, location: LineLocation, expected_id: str) -> BatchRequest:
        """Read a line again. Raises `CommandError` unless it is still the request `expected_id`."""
        try:
            request = parse_request(os.pread(self._file.fileno(), location.size, location.offset))
        except OSError as error:
            raise CommandError(f"cannot read {self.path}: {error.strerror}") from error
        except LineError:
            request = None
        if request is None or request.id != expected_id:
            raise CommandError(f"{self.path} has changed since its line {location.number} was read")
        return request


@contextmanager
def open_requests(path: Path) -> Iterator[RequestsFile]:
    """Open a file, or a temporary copy of a pipe. Raises `UsageError` and `OSError`."""
    with path.open("rb") as file:
        mode = os.fstat(file.fileno()).st_mode
        if stat.S_ISREG(mode):
            yield RequestsFile(path, file)
            return
        if not stat.S_ISFIFO(mode):
            raise UsageError(f"{path} is neither a file nor a pipe")
        with tempfile.TemporaryFile() as copy:
            shutil.copyfileobj(file, copy)
            copy.seek(0)
            yield RequestsFile(path, copy)
