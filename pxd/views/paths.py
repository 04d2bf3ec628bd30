"""Hides the owner's directories from other people: "/home/anna/m.gguf" becomes ".../m.gguf".

Paths reach a status or an error in the messages of any machine, library and operating system. So
they are recognized by their form, where the text leaves the daemon.
"""

import re
from typing import Any, cast

import msgspec

# A directory's name may have spaces. It does not end with one, or go on into another clause.
_DIRECTORY = r"(?:(?![:;] )[^/\n`])++(?<!\s)/+"
# Routes and multiaddrs. /cluster/status is a route, but /cluster/home/anna is a directory.
_NOT_A_FILE = r"(?!(?:v[12]|api|ip[46]|dns[46]?|p2p)/|(?:cluster|page|docs)/(?![^/\s`]+/))"
_DIRECTORIES = re.compile(rf"(?<![^\s'\"`(\[=])~?/{_NOT_A_FILE}(?!\s)(?:{_DIRECTORY})+")


def hide_paths(text: str) -> str:
    """Shorten each absolute path in `text` to its last part."""
    return _DIRECTORIES.sub(".../", text) if "/" in text else text


def hide_paths_in[ValueT](value: ValueT) -> ValueT:
    """Return a copy of a structure, with `hide_paths` applied to all of its text."""
    hidden: Any = value
    if isinstance(value, str):
        hidden = hide_paths(value)
    elif isinstance(value, msgspec.Struct):
        hidden = msgspec.structs.replace(value, **hide_paths_in(msgspec.structs.asdict(value)))
    elif isinstance(value, dict):
        hidden = {key: hide_paths_in(item) for key, item in value.items()}
    elif isinstance(value, list | tuple):
        make = getattr(value, "_make", type(value))  # A named tuple has its own constructor.
        hidden = make(map(hide_paths_in, value))
    return cast(ValueT, hidden)
