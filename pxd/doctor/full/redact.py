"""Removes what may be private from the few free texts of a report."""

import re
from collections.abc import Iterable

_SOURCE_SUFFIX = "(?:c|cc|cpp|cu|cuh|h|hpp|m|mm|metal|py)"
# Each pattern with its replacement, applied in this order.
_PATTERNS = (
    # URLs and e-mail addresses.
    (r"\b[a-z][a-z0-9+]*://\S+|\S+@\S+", "ADDRESS"),
    # An error may quote the token ids of a prompt. A tensor's shape has fewer numbers.
    (r"\d+(?:,? +(?:\d+|\.\.\.)){5,}|\d+(?:,\d+){5,}", "NUMBERS"),
    # The name of a source file tells a maintainer where an engine has failed.
    (r'(?<=")[^"]*/([\w.-]+\.py)(?=", line)', r"\1"),
    (rf"""[^\s'"(=]*/[^'",;:)]*?([\w.-]+\.{_SOURCE_SUFFIX}):(\d+)""", r"\1, line \2"),
    # A path may have spaces, so it lasts until punctuation that usually ends one.
    (r"""[^\s'"(=]*[/\\](?:[^'",;:)]|[',;:)](?=\w))*""", "PATH"),
    # IPv4, IPv6, HOST:PORT, and host names.
    (r"\b\d{1,3}(?:\.\d{1,3}){3}\b(?::\d+)?", "ADDRESS"),
    (r"(?<![\w:])(?:[0-9a-f]{0,4}:){2,}[0-9a-f]{0,4}(?:%\w+)?(?![\w:])", "ADDRESS"),
    (r"\b[a-z][\w.-]*:\d{4,5}\b", "ADDRESS"),
    (r"\b[\w.-]+\.(?:local|lan|home|internal|example|com|net|org|io|ai|dev)\b", "ADDRESS"),
    # Peer ids, UUIDs and keys.
    (r"\b(?:GPU-)?[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b", "ID"),
    (r"\b(?:sk|hf|pxd)[-_][\w-]{16,}|[\w-]*[a-z0-9]{24,}[\w-]*", "ID"),
)


def redact(text: str, names: Iterable[str]) -> str:
    """Replace paths, addresses, ids, and the `names` of machines and users and their keys."""
    for pattern, replacement in _PATTERNS:
        text = re.sub(pattern, replacement, text, flags=re.IGNORECASE)
    # Longest first, as one name may contain another. No letter or digit may adjoin a match.
    for name in sorted(filter(None, names), key=len, reverse=True):
        text = re.sub(rf"(?<![^\W_]){re.escape(name)}(?![^\W_])", "NAME", text, flags=re.IGNORECASE)
    return text


def redact_model_name(name: str, names: Iterable[str]) -> str:
    """Return the redacted last part of a model's name. The rest may be a path or an account."""
    return redact(re.split(r"[/\\]", name.rstrip("/\\"))[-1], names)
