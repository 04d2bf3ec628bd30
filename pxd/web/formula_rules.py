"""Rules for markdown-it that find the formulas in a model's Markdown, and leave prices alone.

The rules of mdit-py-plugins do not suit what models write: they miss a formula on the line after a
sentence, drop the text behind `\\]`, and take `$HOME/bin:$PATH` for a formula.
"""

import re

from markdown_it.rules_block import StateBlock
from markdown_it.rules_inline import StateInline

CODE_SPAN = r"(?<!`)(?P<ticks>`++).+?(?<!`)(?P=ticks)(?!`)"

_ENVIRONMENT = (
    r"\{(?:aligned|align|eqnarray|gathered|gather|multline|split|equation"
    r"|[pbBvV]?matrix|smallmatrix|array|cases)\*?\}"
)
_FORMULA = re.compile(
    r"(?<!\$)\$\$(?P<dollars>(?:[^\\$`]|\\.|(?<!\$)\$(?!\$))+)\$\$(?!\$)"
    r"|\\\[(?P<brackets>(?:[^\\`]|\\[^\[\]])+)\\\]"
    r"|\\\((?P<parentheses>(?:[^\\`]|\\[^()])+)\\\)"
    rf"|(?P<environment>\\begin(?P<name>{_ENVIRONMENT}).+?\\end(?P=name))"
    r"|(?<!\$)\$(?P<dollar>(?:[^\\$`\n]|\\.)+)\$(?!\$)",
    re.DOTALL,
)
_DISPLAYED = ("dollars", "brackets", "environment")
_DELIMITER = re.compile(
    rf"{CODE_SPAN}|\${{2,}}|\\(?:begin|end){_ENVIRONMENT}|\\."  # The last also skips `\\` and `\$`.
)
_CLOSERS = {"$$": "$$", "\\[": "\\]", "\\(": "\\)"}
_ESCAPED_BRACKETS = re.compile(
    r"\\\[(?:[A-Za-z]{3,}|\d+|0-9|a-z|A-Z)\\\]"
    r"|\\[\[(][^\s\\]*\\[dsw](?![A-Za-z]).*"
    r"|\\[\[(]\(?\.[*+].*"
)
"""A regular expression, such as `\\[INFO\\]`, `\\(\\d+\\)` or `\\(.*\\)`."""
_LATEX_SIGN = re.compile(r"[\\^_=+]")
_WORD_BESIDE_SPACE = re.compile(r"[^\W\d]{2}\s|\s[^\W\d]{2}")
_VARIABLE_OR_AMOUNT = re.compile(r"(?!(?:th|st|nd|rd|s)\b)[A-Za-z0-9_{(]")
"""What follows a dollar sign that begins something, unlike the one in `$n$th`."""


def match_formula(text: str, start: int, end: int) -> re.Match[str] | None:
    """Return the formula that begins at `start`. Its `lastgroup` is the LaTeX."""
    match = _FORMULA.match(text, start, end)
    # The second is a group in a command of sed.
    if match and (
        _ESCAPED_BRACKETS.fullmatch(match[0])
        or (match["parentheses"] and text.endswith("s/", 0, start))
    ):
        return None
    if match is None or match.lastgroup not in ("dollar", "dollars"):
        return match
    latex = match[match.lastgroup]
    if _is_prose(latex) or latex.startswith((")", ",", ";")) or latex.isspace():
        return None
    # Only a formula begins so, and it may touch a word, as in H$_2$O or $30^\circ$C.
    is_certain = re.match(r"[\\^_]|-?[\d.]+\^", latex) and not latex[-1].isspace()
    if match.lastgroup == "dollars" or is_certain:
        return match
    follows_word = text[start - 1 : start].isascii() and text[start - 1 : start].isalnum()
    if follows_word or _VARIABLE_OR_AMOUNT.match(text, match.end()):
        return None
    if latex == latex.strip():
        return match
    is_padded = latex[0] == latex[-1] == " "
    return match if is_padded and re.search("[A-Za-z]", latex) else None


def _is_prose(text: str) -> bool:
    return not _LATEX_SIGN.search(text) and bool(_WORD_BESIDE_SPACE.search(text))


def parse_formula(state: StateInline, silent: bool) -> bool:
    """Consume a formula at the parser's position. With `silent`, make no token."""
    match = match_formula(state.src, state.pos, state.posMax)
    if match is None:
        return False
    if not silent:
        token = state.push("formula", "math", 0)
        token.content = match[match.lastgroup or 0].strip()
        token.markup = match[0]
        token.info = "block" if match.lastgroup in _DISPLAYED else "inline"
    state.pos = match.end()
    return True


def parse_formula_lines(state: StateBlock, first: int, end: int, silent: bool) -> bool:
    """Keep the lines of a formula together, so that none of them begins a list or a heading.

    They become a paragraph, in which `parse_formula` finds the formula. One that is not closed, as
    while it streams, is shown as it was written.
    """
    opening_line = _get_line(state, first)
    closer = _find_awaited_closer(opening_line, "")
    if not closer or state.is_code_block(first):
        return False
    # An opener on a line of its own is certain. Any other may be a price, and ends with its block.
    is_certain = bool(_DELIMITER.fullmatch(opening_line))
    stop = first + 1
    while closer and stop < end:
        line = _get_line(state, stop)
        if line.startswith("```") or not (line or is_certain):
            break
        closer = _find_awaited_closer(line, closer)
        stop += 1
    text = state.getLines(first, stop, state.blkIndent, False).strip()
    if not is_certain:
        is_abandoned = closer and stop < state.lineMax
        has_certain_end = not closer and _DELIMITER.fullmatch(_get_line(state, stop - 1))
        if is_abandoned or (_is_prose(text) and not has_certain_end):
            return False
    if silent:
        return True
    state.line = stop
    if closer:
        token = state.push("verbatim", "p", 0)
        token.content = text
        token.map = [first, stop]
        return True
    # Unlike "paragraph_open", this stays in a tight list, where it ends the line before it.
    state.push("formula_lines_open", "p", 1).map = [first, stop]
    token = state.push("inline", "", 0)
    token.content = text
    token.children = []
    state.push("formula_lines_close", "p", -1)
    return True


def _get_line(state: StateBlock, number: int) -> str:
    return state.src[state.bMarks[number] + state.tShift[number] : state.eMarks[number]].strip()


def _find_awaited_closer(line: str, closer: str) -> str:
    """Return what closes the formula that is open after `line`; empty if none is. `closer` says
    the same of the line before."""
    for match in _DELIMITER.finditer(line):
        delimiter = match[0]
        if closer:
            closer = "" if delimiter == closer else closer
        elif delimiter.startswith("\\begin"):
            closer = delimiter.replace("begin", "end")
        else:
            closer = _CLOSERS.get(delimiter, "")
    return closer
