"""Parses sizes such as 8GB and durations such as 1h30m; parses and writes ranges of layers."""

import re

GIB = 1 << 30
MAX_LAYERS = 4096

_NUMBER = r"(?:[0-9]{1,15}(?:\.[0-9]{0,25})?|\.[0-9]{1,25})"
_PREFIXES = "kmgt"
_SECONDS = {
    name: seconds
    for seconds, names in (
        (1e-9, "ns"),
        (1e-6, "us µs"),
        (1e-3, "ms"),
        (1, "s sec secs second seconds"),
        (60, "m min mins minute minutes"),
        (3600, "h hr hrs hour hours"),
        (86400, "d day days"),
        (7 * 86400, "w week weeks"),
    )
    for name in names.split()
}


def parse_size(text: str) -> float:
    """Parse a size into GiB, which is also the unit of a bare number. Raises ValueError.

    The units are those of GNU coreutils, in any case: G and GiB are 2^30 bytes, GB is 10^9.
    """
    written = text.strip().lower()
    if (number := _bare_number(written)) is not None:
        return number
    found = re.fullmatch(rf"({_NUMBER}) ?(?:([{_PREFIXES}])(b|ib?)?|b)", written)
    if not found:
        raise ValueError(f"{text!r} is not a size such as 8GB, 8GiB or 512M")
    base: int = 1000 if found[3] == "b" else 1024
    power = _PREFIXES.index(found[2]) + 1 if found[2] else 0
    return float(float(found[1]) * base**power / GIB)


def parse_duration(text: str) -> float:
    """Parse a duration into seconds, which is also the unit of a bare number. Raises ValueError.

    It takes all that Go's `time.ParseDuration` takes, but no sign; also days, weeks and words.
    """
    written = text.strip().lower()
    if (number := _bare_number(written)) is not None:
        return number
    part = rf"({_NUMBER}) ?([a-zµ]+) ?"
    parts = re.findall(part, written) if re.fullmatch(f"(?:{part}){{1,8}}", written) else []
    if not parts or any(unit not in _SECONDS for _, unit in parts):
        raise ValueError(f"{text!r} is not a duration such as 90s, 30m, 1h30m or 7d")
    return sum(float(count) * _SECONDS[unit] for count, unit in parts)


def parse_signed_duration(text: str) -> float:
    """Like `parse_duration`, but any negative duration is -1, as Ollama's clients mean it."""
    written = text.strip()
    seconds = parse_duration(written[1:] if written.startswith(("-", "+")) else written)
    return -1.0 if written.startswith("-") and seconds else seconds


def parse_layers(text: str) -> tuple[int, int]:
    """Parse 1-16, 5 or 17- into layers [start, end). End 0 stands for the model's last layer.
    Raises ValueError."""
    found = re.fullmatch(r"([0-9]{1,4}) ?(?:([-–]) ?([0-9]{1,4})?)?", text.strip())
    first, last = (int(found[1]), int(found[3] or found[1])) if found else (0, 0)
    if not found or not 1 <= first <= last < MAX_LAYERS:
        raise ValueError(
            f"{text!r} is not a range such as 1-16, or 17- up to the last; the first layer is 1"
        )
    return first - 1, 0 if found[2] and not found[3] else last


def _bare_number(text: str) -> float | None:
    # With an exponent too, as Python writes small numbers so.
    found = re.fullmatch(rf"{_NUMBER}(?:e[-+]?[0-9]{{1,2}})?", text)
    return float(text) if found else None


def layer_range(start: int, end: int) -> str:
    """Layers [start, end) as people count them: from 1, and including the last."""
    return f"{end}" if end == start + 1 else f"{start + 1}–{end}"


def cdiv(numerator: int, denominator: int) -> int:
    """Divide, and round up."""
    return -(-numerator // denominator)
