"""Makes the slips that a model may make in the markers of its tool calls."""

import re
from collections.abc import Iterator

from pxd.chat.tools.tool_formats import TAG

_MARKER = re.compile(rf"{TAG.pattern}|<[^<>\s][^<>\n]*>")


def damage_markers(output: str) -> Iterator[str]:
    """Yield `output` with one marker missing, doubled or misspelt, or ending at one."""
    for match in _MARKER.finditer(output):
        before = output[: match.start()]
        after = output[match.end() :]
        yield before
        yield before + after.removeprefix("\n")
        for slip in dict.fromkeys(_list_slips(match[0])):
            if slip != match[0]:
                yield before + slip + after


def _list_slips(marker: str) -> list[str]:
    return [
        "",
        marker + marker,
        f"{marker}\n{marker}",
        marker[1:],
        marker[:-1],
        marker[:3] + marker[4:],
        f"{marker[:-1]}/{marker[-1]}",
        marker.replace("/", ""),
        marker.replace("<", "</", 1),
        marker.replace("=", " "),
        marker.replace('"', ""),
        marker.replace('"', "'"),
        re.sub(r"=([\w-]+)", r' name="\1"', marker),
        re.sub(r' \w+="\w+">', ">", marker),
        re.sub("[a-z]+", lambda word: word[0].upper(), marker, count=1),
        re.sub("[A-Za-z_]+", "other", marker, count=1),
    ]
