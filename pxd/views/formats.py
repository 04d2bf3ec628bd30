"""Formats names, lists, sizes and durations for people."""

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

GIB = 1 << 30
MAX_LIST_ITEMS = 4
_DEVICE_NOISE = re.compile(r"\((?:R|TM)\)| \d+-Core\b| Processor\b| CPU\b| @ [\d.]+ ?GHz")
_CONTROL_EXCEPT_TAB_AND_NEWLINE = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
_BIDIRECTIONAL = {chr(code) for code in (*range(0x202A, 0x202F), *range(0x2066, 0x206A))}


def format_list(items: Iterable[str], limit: int = MAX_LIST_ITEMS, conjunction: str = "and") -> str:
    """Join items: "a", "a and b", "a, b and c", or "a, b, c and 7 more"."""
    names = list(items)
    if len(names) > limit:
        names = [*names[: limit - 1], f"{len(names) - limit + 1} more"]
    if len(names) < 2:
        return "".join(names)
    return f"{', '.join(names[:-1])} {conjunction} {names[-1]}"


def disambiguate_names(names: Mapping[str, str]) -> dict[str, str]:
    """Make the nodes' names unique, by appending the end of the peer id to duplicates."""
    count = Counter(names.values())
    return {
        peer: name if count[name] == 1 else f"{name}~{peer[-5:]}" for peer, name in names.items()
    }


def pluralize(count: int, word: str) -> str:
    return f"{count} {word}" if count == 1 else f"{count} {word}s"


def format_size(size: float) -> str:
    """Format bytes in GiB, or in MiB below one GiB."""
    if size < GIB:
        return f"{size / GIB * 1024:.0f} MiB"
    return f"{size / GIB:.1f} GiB" if size < 100 * GIB else f"{size / GIB:.0f} GiB"


def format_size_fraction(part: float, whole: float) -> str:
    """Format a part in the unit of the whole: 0.2 of 24.0 GiB, 205 of 819 MiB."""
    number = f"{part / GIB * 1024:.0f}" if whole < GIB else f"{part / GIB:.1f}"
    return f"{number} of {format_size(whole)}"


def format_parameter_count(count: int) -> str:
    """Format a model's number of parameters: 362M, 8.2B."""
    return f"{count / 1e9:.1f}B" if count >= 1e9 else f"{count / 1e6:.3g}M"


def format_three_digits(value: float) -> str:
    """Round to three digits, without an exponent: 1310, not 1.31e+03."""
    rounded = float(f"{value:.3g}")
    return f"{rounded:g}"


def format_path(where: Path) -> str:
    """Write the home directory as ~."""
    try:
        return str("~" / where.relative_to(Path.home()))
    except (ValueError, RuntimeError):
        return str(where)


def format_duration(span: float) -> str:
    """Format a rough duration: "3 ms", "0.4 s", "12 s", "3 min", "5 h", "2 days"."""
    if span < 0.1:
        return f"{max(1.0, span * 1000):.0f} ms"
    if span < 10:
        return f"{round(span, 1):g} s"
    if span < 90:
        return f"{span:.0f} s"
    if span < 90 * 60:
        return f"{span / 60:.0f} min"
    if span < 48 * 3600:
        return f"{span / 3600:.0f} h"
    return f"{span / 86400:.0f} days"


def sanitize(text: str) -> str:
    """Replace line breaks and control characters, so that untrusted text is safe to print."""
    return "".join(c if c.isprintable() and c not in _BIDIRECTIONAL else "\ufffd" for c in text)


def sanitize_multiline(text: str) -> str:
    """Like `sanitize`, but keep line breaks, tabs and joined emoji: for a model's output."""
    return _CONTROL_EXCEPT_TAB_AND_NEWLINE.sub("\ufffd", text)


def shorten_device_name(name: str) -> str:
    """Shorten a device's name by dropping filler such as "(R)" and "Processor"."""
    return _DEVICE_NOISE.sub("", sanitize(name))


def format_rate(value: float) -> str:
    """Format tokens per second, or seconds, with a sensible number of digits."""
    if value >= 10:
        return f"{value:.0f}"
    return f"{value:.1f}" if value >= 1 else f"{value:.2g}"


def format_estimate(value: float) -> str:
    """Format an estimate with two significant digits."""
    rounded = float(f"{value:.2g}")
    return f"{rounded:,.10g}"


def format_estimated_time(span: float) -> str:
    """Format an estimated duration with two significant digits."""
    if span < 1:
        return f"{format_estimate(span * 1000)} ms"
    if span < 90:
        return f"{format_estimate(span)} s"
    return (
        f"{format_estimate(span / 60)} min"
        if span < 90 * 60
        else f"{format_estimate(span / 3600)} h"
    )


def format_latency(seconds: float) -> str:
    """Format a measured latency, in ms below one second."""
    ms = seconds * 1000
    if ms >= 1000:
        return f"{ms / 1000:.2f} s" if ms < 10_000 else f"{ms / 1000:.0f} s"
    if ms >= 100:
        return f"{ms:.0f} ms"
    return f"{ms:.1f} ms" if ms >= 1 else f"{ms:.2f} ms"


def format_invite_code(code: str) -> str:
    """Split an invitation code into groups, which are easier to read and to type."""
    return "-".join(code[at : at + 3] for at in range(0, len(code), 3))


def make_clause(subjects: Sequence[str], singular_form: str, plural_form: str) -> list[str]:
    """Return one clause such as "a and b are offline", or none if there are no subjects."""
    if not subjects:
        return []
    predicate = singular_form if len(subjects) == 1 else plural_form
    return [f"{format_list(subjects)} {predicate}"]
