"""Describes what people have put onto a PDF's page: a form's values, typed text and comments.

A viewer stores these in annotations, beside the page's own text (ISO 32000-2, 12.5 and 12.7).
"""

import math
from collections.abc import Iterator, Sequence
from typing import Any

from pypdf import PageObject
from pypdf.generic import (
    DictionaryObject,
    NameObject,
    NullObject,
    StreamObject,
    create_string_object,
)

from pxd.web.pdf_layout import TextRun

MAX_LABEL_CHARS = 80

_HIDDEN_ANNOTATION = 1 << 1 | 1 << 5
_PASSWORD_FIELD = 1 << 13
_RADIO_BUTTON = 1 << 15
_PUSH_BUTTON = 1 << 16


def describe_annotations(page: PageObject, runs: Sequence[TextRun]) -> Iterator[str]:
    """Yield a line for each annotation that says something. `runs` are the page's printed text."""
    for annotation in map(_resolve, _get(page, "/Annots") or ()):
        if not isinstance(annotation, DictionaryObject):
            continue
        kind = _get(annotation, "/Subtype")
        # A popup repeats its parent's comment, and a link's text is only for screen readers.
        if (_get(annotation, "/F") or 0) & _HIDDEN_ANNOTATION or kind in ("/Popup", "/Link"):
            continue
        if kind == "/Widget":
            name = _get_inherited(annotation, "/TU") or _get_inherited(annotation, "/T")
            what = f"Field {_as_text(name)}".strip()
            value = _read_value(annotation)
        else:
            what = "Typed text" if kind == "/FreeText" else "Comment"
            value = _as_text(_get(annotation, "/Contents"))
        if value:
            # Many fields have names such as "f1_07", so only the printed label says what they are.
            label = _find_label(annotation, runs)
            yield f'[{what}, beside "{label}": {value}]' if label else f"[{what}: {value}]"


def _read_value(widget: DictionaryObject) -> str:
    """Return what a field shows; empty if it is blank."""
    kind = _get_inherited(widget, "/FT")
    flags = _get_inherited(widget, "/Ff") or 0
    value = _get_inherited(widget, "/V")
    options = [_resolve(option) for option in _get_inherited(widget, "/Opt") or ()]
    if kind == "/Btn":
        return "" if flags & _PUSH_BUTTON else _read_button(widget, flags, value, options)
    if kind == "/Sig":
        return "signed" if value else ""
    if kind == "/Tx" and flags & _PASSWORD_FIELD:
        return ""
    # An option may be a pair of what is stored and what is shown.
    shown = {_as_text(pair[0]): _as_text(pair[-1]) for pair in options if isinstance(pair, list)}
    texts = map(_as_text, value if isinstance(value, list) else [value])
    return ", ".join(shown.get(text, text) for text in texts)


def _read_button(widget: DictionaryObject, flags: int, value: Any, options: list[Any]) -> str:
    # The buttons of a group share one value, but each has its own state.
    state = _as_text(_get(widget, "/AS") or value)
    if state in ("", "Off"):
        return "" if flags & _RADIO_BUTTON else "not checked"
    if state.isdecimal() and int(state) < len(options):
        state = _as_text(options[int(state)])
    return (
        "checked" if state in ("Yes", "On") and not flags & _RADIO_BUTTON else f"checked ({state})"
    )


def _find_label(annotation: DictionaryObject, runs: Sequence[TextRun]) -> str:
    """Return the nearest text on an annotation's line: before it, or for a button also after it."""
    corners = [_resolve(number) for number in _get(annotation, "/Rect") or ()]
    if len(corners) != 4:
        return ""
    left, right = sorted(map(float, corners[0::2]))
    bottom, top = sorted(map(float, corners[1::2]))
    is_button = _get_inherited(annotation, "/FT") == "/Btn"

    def distance(run: TextRun) -> float:
        if not (bottom - run.size / 2 <= run.y <= top and run.text.strip()):
            return math.inf
        if run.x < left:
            return left - run.x
        return run.x - right if is_button else math.inf

    nearest = min(runs, key=distance, default=None)
    if nearest is None or distance(nearest) == math.inf:
        return ""
    return " ".join(nearest.text.split())[:MAX_LABEL_CHARS]


def _resolve(value: Any) -> Any:
    value = None if value is None else value.get_object()
    return None if isinstance(value, NullObject) else value


def _get(dictionary: DictionaryObject, key: str) -> Any:
    return _resolve(dictionary.get(key))


def _get_inherited(widget: DictionaryObject, key: str) -> Any:
    try:
        return _resolve(widget.get_inherited(key))
    except AttributeError:  # Its parent is missing, as on a page that was cut out of a form.
        return None


def _as_text(value: Any) -> str:
    value = _resolve(value)
    if isinstance(value, StreamObject):
        value = create_string_object(value.get_data())
    if isinstance(value, NameObject):
        return value[1:]
    if isinstance(value, bytes):  # pypdf does not decode the UTF-8 strings of PDF 2.0.
        value = value.decode("utf-8-sig", errors="replace")
    return "" if value is None else "\n".join(str(value).strip().splitlines())
