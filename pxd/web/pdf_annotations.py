"""Reads what people have added to a PDF's page: values, typed text and comments.

A viewer stores these in annotations, beside the page's own text (ISO 32000-2, 12.5 and 12.7).
"""

from typing import Any

from pypdf import PageObject, Transformation
from pypdf.generic import (
    DictionaryObject,
    NameObject,
    StreamObject,
    create_string_object,
    is_null_or_none,
)

from pxd.web.pdf_layout import reorder
from pxd.web.pdf_words import Word

FONT_SIZE = 10.0  # Values are taken to have this size, in points.

_HIDDEN_ANNOTATION = 1 << 1 | 1 << 5
_PASSWORD_FIELD = 1 << 13
_PUSH_BUTTON = 1 << 16


def read_annotations(page: PageObject, *, has_labels: bool) -> list[Word]:
    """Return what people have added, in brackets. A page `has_labels` if it has printed text."""
    annotations = filter(_is_shown, map(_resolve, _get(page, "/Annots") or ()))
    upright = Transformation().rotate(-page.rotation)
    texts = ((_describe(one, has_labels=has_labels), one) for one in annotations)
    return [_place(text, annotation, upright) for text, annotation in texts if text]


def _is_shown(annotation: Any) -> bool:
    # A popup repeats its parent's comment, and a link's text is only for screen readers.
    return (
        isinstance(annotation, DictionaryObject)
        and not (_get(annotation, "/F") or 0) & _HIDDEN_ANNOTATION
        and _get(annotation, "/Subtype") not in ("/Popup", "/Link")
    )


def _describe(annotation: DictionaryObject, *, has_labels: bool) -> str:
    """Return what stands in the text for an annotation; empty if it says nothing."""
    kind = _get(annotation, "/Subtype")
    if kind != "/Widget":
        text = _as_text(_get(annotation, "/Contents"))
        return text and (f"[{text}]" if kind == "/FreeText" else f"[Comment: {text}]")
    if _get_inherited(annotation, "/FT") == "/Sig":
        return "[Signed]" if _get_inherited(annotation, "/V") else ""
    value = _read_value(annotation, has_labels=has_labels)
    name = _as_text(_get_inherited(annotation, "/T"))
    title = _as_text(_get_inherited(annotation, "/TU")) or name
    # A tooltip is meant for people, but most names are like "f1_07".
    is_titled = title != name or (name and not has_labels)
    return value and (f"[{title}: {value}]" if is_titled else f"[{value}]")


def _place(text: str, annotation: DictionaryObject, upright: Transformation) -> Word:
    """Put a text where the first line of its annotation's rectangle is."""
    numbers = [float(_resolve(number)) for number in _get(annotation, "/Rect") or ()]
    corners = (numbers[:2], numbers[2:]) if len(numbers) == 4 else ([0.0, 0.0],) * 2
    (left, right), (bottom, top) = map(sorted, zip(*map(upright.apply_on, corners), strict=True))
    baseline = max((bottom + top) / 2, top - FONT_SIZE) - FONT_SIZE / 3
    width = min(right - left, FONT_SIZE / 2 * len(text))
    # A line break would part a value from its label and its column.
    return Word(reorder(text.replace("\n", " ¶ ")), left, baseline, FONT_SIZE, width, is_value=True)


def _read_value(widget: DictionaryObject, *, has_labels: bool) -> str:
    """Return what a field shows; empty if it is blank."""
    kind = _get_inherited(widget, "/FT")
    flags = _get_inherited(widget, "/Ff") or 0
    value = _get_inherited(widget, "/V")
    options = [_resolve(option) for option in _get_inherited(widget, "/Opt") or ()]
    if kind == "/Btn":
        if flags & _PUSH_BUTTON:
            return ""
        state = _read_state(widget, value)
        if state.isdecimal() and int(state) < len(options):
            return f"x: {_as_text(options[int(state)])}"
        return ("x" if has_labels else f"x: {state}") if state else " "
    if kind == "/Tx" and flags & _PASSWORD_FIELD:
        return ""
    # An option may be a pair of what is stored and what is shown.
    shown = {_as_text(pair[0]): _as_text(pair[-1]) for pair in options if isinstance(pair, list)}
    texts = map(_as_text, value if isinstance(value, list) else [value])
    return ", ".join(shown.get(text, text) for text in texts)


def _read_state(widget: DictionaryObject, value: Any) -> str:
    """Return the name of a button's state; empty if it is off."""
    # The buttons of a group share one value. It is theirs only if they have an appearance for it.
    appearances = _get(_get(widget, "/AP") or DictionaryObject(), "/N")
    is_own = not appearances or f"/{_as_text(value)}" in appearances
    state = _as_text(_get(widget, "/AS") or (value if is_own else None))
    return "" if state == "Off" else state


def _resolve(value: Any) -> Any:
    return None if is_null_or_none(value) else value.get_object()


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
