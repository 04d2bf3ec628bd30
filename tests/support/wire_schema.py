"""Describes all messages between nodes as text, and records that with the protocol's number.

Usage: python -m tests.support.wire_schema [--same-number]

The description is derived from each `Method`, msgpack decoder, binary header and protocol id at the
top level of a module. It has one line for each field, so that it diffs and merges like code.
"""

import argparse
import importlib
import re
import struct
from pathlib import Path
from typing import Any

import msgspec
from msgspec import inspect

from pxd.p2p.network import Method
from pxd.wire import PROTOCOL_VERSION

ROOT = Path(__file__).parents[2]
RECORDED = Path(__file__).with_suffix(".txt")

_DEFINES_MESSAGES = re.compile(r'\bMethod\(|msgpack\.(Decoder|decode)\(|struct\.Struct\(|"/pxd/')
_LOCAL = re.compile(r"pxd\.(chat|models|web|machine|executors|worker|backends)\.")
"""Modules that read only files, or talk only to the node's own child processes."""


def find_modules() -> dict[str, str]:
    """Return the source of each module that may define messages between nodes, by its name."""
    sources = {}
    for path in (ROOT / "pxd").rglob("*.py"):
        name = ".".join(path.relative_to(ROOT).with_suffix("").parts)
        source = path.read_text(encoding="utf-8")
        if _DEFINES_MESSAGES.search(source) and not _LOCAL.match(name):
            sources[name] = source
    return sources


class Schema:
    """Collects the lines that describe entry points, and the structs that these refer to."""

    def __init__(self) -> None:
        self._entry_points: set[str] = set()
        self._structs: dict[type, list[str]] = {}

    def add(self, value: object) -> None:
        """Describe a module's constant, if it defines a message."""
        if isinstance(value, Method):
            request = self._describe_decoder(value.request)
            response = self._describe_decoder(value.response)
            self._entry_points.add(f"call {value.name}({request}) -> {response}")
        elif isinstance(value, msgspec.msgpack.Decoder):
            self._entry_points.add(f"message {self._describe_decoder(value)}")
        # A layout without a byte order is for the kernel.
        elif isinstance(value, struct.Struct) and value.format[0] in "<>!":
            self._entry_points.add(f"header {value.format}")
        elif isinstance(value, str) and value.startswith("/pxd/"):
            self._entry_points.add(f"stream {value}")

    def __str__(self) -> str:
        blocks = [sorted(self._entry_points), *sorted(self._structs.values())]
        return "\n\n".join("\n".join(lines) for lines in blocks) + "\n"

    def _describe_decoder(self, decoder: "msgspec.msgpack.Decoder[Any]") -> str:
        return self._describe(inspect.type_info(decoder.type))

    def _describe(self, info: Any) -> str:
        if isinstance(info, inspect.Metadata):
            return self._describe(info.type)
        if isinstance(info, inspect.UnionType):
            return " | ".join(sorted(map(self._describe, info.types)))
        if isinstance(info, inspect.EnumType):
            return f"enum{[member.value for member in info.cls]}"
        if hasattr(info, "fields"):
            self._add_struct(info)
            return str(info.cls.__name__)
        if not isinstance(info, inspect.Type):
            return repr(info)

        arguments = []
        for name, value in msgspec.structs.asdict(info).items():
            if isinstance(value, tuple):
                arguments.extend(map(self._describe, value))
            elif isinstance(value, inspect.Type):
                arguments.append(self._describe(value))
            elif value is not None and isinstance(info, inspect.FloatType):
                # `typing` caches equal annotations, so imports decide between 1 and 1.0.
                arguments.append(f"{name}={value:.12g}")
            elif value is not None:
                arguments.append(f"{name}={value!r}")
        kind = type(info).__name__.removesuffix("Type").lower()
        return f"{kind}({', '.join(arguments)})" if arguments else kind

    def _add_struct(self, info: Any) -> None:
        if info.cls in self._structs:
            return
        name = info.cls.__name__
        options = ("tag_field", "tag", "array_like", "forbid_unknown_fields")
        chosen = [f"{key}={value!r}" for key in options if (value := getattr(info, key, None))]
        lines = self._structs[info.cls] = [" ".join([name, *chosen])]
        config = getattr(info.cls, "__struct_config__", None)
        for field in info.fields:
            line = f"{name}.{field.encode_name}: {self._describe(field.type)}"
            # The receiver fills in a default only if the sender leaves it out.
            if config and config.omit_defaults and field.default is not msgspec.NODEFAULT:
                line += f" = {field.default!r}"
            lines.append(line)


def describe_protocol() -> str:
    """Return the text that `RECORDED` should have."""
    schema = Schema()
    for name in find_modules():
        for value in vars(importlib.import_module(name)).values():
            schema.add(value)
    return f"protocol {PROTOCOL_VERSION}\n\n{schema}"


def read_number(description: str) -> int:
    return int(description.split(maxsplit=2)[1])


def main() -> None:
    parser = argparse.ArgumentParser(description="Record the messages between nodes.")
    parser.add_argument(
        "--same-number",
        action="store_true",
        help="the bytes are unchanged, as after renaming a class, or nobody runs this number yet",
    )
    same_number = parser.parse_args().same_number
    recorded = RECORDED.read_text(encoding="utf-8")
    current = describe_protocol()
    if current != recorded and read_number(recorded) >= PROTOCOL_VERSION and not same_number:
        parser.error("the messages have changed: first raise PROTOCOL_VERSION in pxd/wire.py")
    RECORDED.write_text(current, encoding="utf-8")


if __name__ == "__main__":
    main()
