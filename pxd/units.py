"""Parses sizes such as 8GB and durations such as 1h30m; parses and writes ranges of layers."""

import re

GIB = 1 << 30
MAX_LAYERS = 4096

_NUMBER = r"(?:[0-9]{1,15}(?:\.[0-9]{0,25})?|\.[0-9]{1,25})"
_PREFIXES = "kmgt"
_SECONDS_PER_UNIT = {
    "ns": 1e-9,
    "us": 1e-6, "µs": 1e-6,
    "ms": 1e-3,
    "s": 1, "sec": 1, "secs": 1, "second": 1, "seconds": 1,
    "m": 60, "min": 60, "mins": 60, "minute": 60, "minutes": 60,
    "h": 3600, "hr": 3600, "hrs": 3600, "hour": 3600, "hours": 3600,
    "d": 86400, "day": 86400, "days": 86400,
    "w": 604800, "week": 604800, "weeks": 604800,
}  # fmt: skip


def parse_size(text: str) -> float:
    """Parse a size into GiB, which is also the unit of a bare number. Raises ValueError.

    The units are those of GNU coreutils, in any case: G and GiB are 2^30 bytes, GB is 10^9.
    """
    cleaned = text.strip().lower()
    if (number := _parse_bare_number(cleaned)) is not None:
        return number
    # A number, and then a unit such as "g", "gb", "gi" or "gib", or "b" for bytes.
    match = re.fullmatch(rf"({_NUMBER}) ?(?:([{_PREFIXES}])(b|ib?)?|b)", cleaned)
    if not match:
        raise ValueError(f"{text!r} is not a size such as 8GB, 8GiB or 512M")
    amount, prefix, suffix = match.groups()
    base: int = 1000 if suffix == "b" else 1024
    power = _PREFIXES.index(prefix) + 1 if prefix else 0
    return float(float(amount) * base**power / GIB)


def parse_duration(text: str) -> float:
    """Parse a duration into seconds, which is also the unit of a bare number. Raises ValueError.

    It takes all that Go's `time.ParseDuration` takes, but no sign; also days, weeks and words.
    """
    cleaned = text.strip().lower()
    if (number := _parse_bare_number(cleaned)) is not None:
        return number
    # A duration is one to eight parts, each a number and a unit, as in "1h 30m".
    part = rf"({_NUMBER}) ?([a-zµ]+) ?"
    parts = re.findall(part, cleaned) if re.fullmatch(f"(?:{part}){{1,8}}", cleaned) else []
    if not parts or any(unit not in _SECONDS_PER_UNIT for _, unit in parts):
        raise ValueError(f"{text!r} is not a duration such as 90s, 30m, 1h30m or 7d")
    return sum(float(count) * _SECONDS_PER_UNIT[unit] for count, unit in parts)


def parse_signed_duration(text: str) -> float:
    """Like `parse_duration`, but any negative duration gives -1, which is Ollama's "forever"."""
    cleaned = text.strip()
    seconds = parse_duration(cleaned[1:] if cleaned.startswith(("-", "+")) else cleaned)
    return -1.0 if cleaned.startswith("-") and seconds else seconds


def parse_layers(text: str) -> tuple[int, int]:
    """Parse a 1-based, inclusive range of layers into 0-based [start, end). Raises ValueError.

    "1-16" gives (0, 16), and "5" gives (4, 5). An open range has the end 0: "17-" gives (16, 0).
    """
    match = re.fullmatch(r"([0-9]{1,4}) ?(?:([-–]) ?([0-9]{1,4})?)?", text.strip())
    if match:
        first_text, dash, last_text = match.groups()
        first = int(first_text)
        last = int(last_text or first_text)
        if 1 <= first <= last < MAX_LAYERS:
            end = 0 if dash and not last_text else last
            return first - 1, end
    raise ValueError(
        f"{text!r} is not a range such as 1-16, or 17- up to the last; the first layer is 1"
    )


def _parse_bare_number(text: str) -> float | None:
    # Accept an exponent, because Python prints small numbers with one.
    match = re.fullmatch(rf"{_NUMBER}(?:e[-+]?[0-9]{{1,2}})?", text)
    return float(text) if match else None


def format_layer_range(start: int, end: int) -> str:
    """Format layers [start, end) as people count them: from 1, and including the last."""
    return f"{end}" if end == start + 1 else f"{start + 1}–{end}"


def cdiv(numerator: int, denominator: int) -> int:
    """Divide, and round up."""
    return -(-numerator // denominator)
