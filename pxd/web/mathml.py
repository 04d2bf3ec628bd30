"""Typesets LaTeX as MathML, but only if browsers then show all of it.

latex2mathml raises no error for much that it drops or does not know, so its result is checked.
"""

import html
import logging
import re
import unicodedata
from collections import Counter
from xml.etree.ElementTree import Element, tostring

from latex2mathml.converter import convert_to_element
from latex2mathml.symbols_parser import convert_symbol

log = logging.getLogger(__name__)

MAX_FORMULA_CHARS = 2000
ALIGNED_ENVIRONMENTS = "aligned|align|eqnarray|gathered|gather|multline|split"
MATRIX_ENVIRONMENTS = "[pbBvV]?matrix|smallmatrix|array|cases"

_MACRO_DEFINITION = re.compile(r"\\(new|renew|provide|def|let|Declare)")
"""A formula that defines commands could grow without end."""
_UNKNOWN_ENVIRONMENT = re.compile(rf"\\begin\s*\{{(?!(align|{MATRIX_ENVIRONMENTS})\*?\}})")
_REWRITES = (
    # The converter knows no `aligned`, and gives `align` numbers that the model did not write.
    (re.compile(rf"\\(begin|end)\s*\{{(?:{ALIGNED_ENVIRONMENTS})\*?\}}"), r"\\\1{align*}"),
    (re.compile(r"\\(begin|end)\s*\{equation\*?\}"), ""),
    (re.compile(r"\\\\\[[\d.]+(pt|mm|em|ex)\]"), r"\\\\"),
    (re.compile(r"\\arg\b"), r"\\operatorname{arg}"),
    # Models mean a percentage, but LaTeX would drop the rest of the line as a comment.
    (re.compile(r"(?<!\\)%"), r"\\%"),
)
_MARKUP = re.compile(
    r"\\begin\{array\}\s*\{[lcr| ]*\}"
    r"|\\(?:begin|end|color|textcolor|hspace)\s*\{[^}]*\}"
    r"|\\(?:[a-zA-Z]+\*?|.)",
    re.DOTALL,
)
"""What is not meant to appear as it is written."""
_CONTENT = re.compile(r"[^\W_]|[-+*/=<>!%]")
_ASCII_OPERATORS = str.maketrans("\N{MINUS SIGN}\N{ASTERISK OPERATOR}", "-*")
_NUM_SCRIPTS = {"msub": 1, "msup": 1, "msubsup": 2, "munder": 1, "mover": 1, "munderover": 2}
_SAFE_ATTRIBUTES = {
    *("display", "mathvariant", "stretchy", "fence", "form", "separator", "accent", "columnalign"),
    *("linethickness", "scriptlevel", "displaystyle", "minsize", "maxsize", "width", "lspace"),
    *("rspace", "movablelimits", "columnspacing", "rowspacing", "columnlines", "rowlines"),
}
"""Attributes of MathML that a formula may have. `href` would be a link."""


def typeset(latex: str, display: str) -> str | None:
    """Return a formula's MathML, or None if that would not show what `latex` says."""
    if len(latex) > MAX_FORMULA_CHARS or _MACRO_DEFINITION.search(latex):
        return None
    for pattern, replacement in _REWRITES:
        latex = pattern.sub(replacement, latex)
    if _UNKNOWN_ENVIRONMENT.search(latex):
        return None
    try:
        math = convert_to_element(latex, display=display)
        if _has_rows_outside_table(math):
            math = convert_to_element(rf"\begin{{align*}}{latex}\end{{align*}}", display=display)
    except Exception as error:  # noqa: BLE001  (it raises whatever its parser stumbles over)
        log.debug("a formula is shown as it was written: %s", type(error).__name__)
        return None
    if _has_rows_outside_table(math):
        return None
    for element in list(math.iter()):
        _adapt_to_browsers(element)
    return tostring(math, "unicode") if _is_complete(math, latex) else None


def _has_rows_outside_table(math: Element) -> bool:
    """Whether `&` or a line break is left over. Browsers would put such rows on one line."""
    return any(element.text == "&" or element.get("linebreak") for element in math.iter())


def _adapt_to_browsers(element: Element) -> None:
    """Drop an element's unsafe attributes, and mend what browsers would show wrongly."""
    # The converter escapes only some characters: it writes `&#x0002B;`, but leaves `<` as it is.
    text = html.unescape(element.text or "")
    if text.startswith("\\") and (code := convert_symbol(text)):  # As after `\big`.
        text = chr(int(code, 16))
    element.text = re.sub(r"\\([%$&#_{}])", r"\1", text)
    notation = element.get("notation")
    element.attrib = {name: value for name, value in element.items() if name in _SAFE_ATTRIBUTES}
    if notation:  # Chromium does not draw `menclose`, so the style sheet does.
        element.tag = "mrow"
        element.set("class", notation)
    # A matrix or a binomial is three elements with its brackets, but a script's base must be one.
    num_scripts = _NUM_SCRIPTS.get(element.tag)
    if num_scripts and len(element) > num_scripts + 1:
        base = Element("mrow")
        base.extend(element[:-num_scripts])
        element[:-num_scripts] = [base]


def _is_complete(math: Element, latex: str) -> bool:
    """Whether `math` has all letters, digits and operators, and no command or argument is left."""
    shown = "".join(math.itertext())
    if re.search(r"\\[a-zA-Z]", shown):
        return False
    for element in math.iter():
        if element.tag in ("mfrac", "mroot") and len(element) != 2:
            return False
        if element.tag in _NUM_SCRIPTS and len(element) != _NUM_SCRIPTS[element.tag] + 1:
            return False
    return _count_content(_MARKUP.sub("", latex)) <= _count_content(shown)


def _count_content(text: str) -> Counter[str]:
    plain = unicodedata.normalize("NFKC", text).translate(_ASCII_OPERATORS)
    return Counter(_CONTENT.findall(plain))
