"""Parses a model's Markdown. It departs from CommonMark where that would drop what a model meant:
line breaks, the stars of `2*3*4`, backslashes, the cells of a long row, and definitions of links.
"""

import re

from markdown_it import MarkdownIt
from markdown_it.renderer import RendererHTML
from markdown_it.rules_block import StateBlock, lheading
from markdown_it.rules_core import StateCore
from markdown_it.rules_inline import StateInline, emphasis
from markdown_it.token import Token

from pxd.web.formula_rules import CODE_SPAN, match_formula, parse_formula, parse_formula_lines

MAX_NESTING = 40
"""The parser drops blocks that lie deeper."""
MIN_UNDERLINE_CHARS = 3
MAX_WORD_CHARS = 100
ALLOWED_URL_SCHEME = re.compile(r"(https?|mailto):", re.IGNORECASE)

_HIDDEN_PIPE = "\0"
"""Stands for a pipe that ends no cell. The parser has replaced this character in its input."""
_CELL_END = re.compile(r"(?<!\\)\|")
_DELIMITER_ROW = re.compile(r"(?=.*\|)(?=.*-)[-:|>\s]+")
_CODE_OR_FORMULA_START = re.compile(rf"{CODE_SPAN}|\\.|\$")
_DUNDER_NAME = re.compile(r"__[a-z][a-z_]*__(?!\w)")
_PATH_OR_PATTERN = re.compile(
    r"\\(?![*_$#|~`])|(?<!\w)[A-Za-z]:\\|(?<!\d)%\\|(?<!\w)\.\\|\\\*\.\w|[\^+\[\]{}]"
)
_PATH_WITH_SPACES = re.compile(r"(?<!\w)[A-Za-z]:\\[^\n,;:]*\S\Z")
_PRICE = re.compile(r"(?<![\^\w:])\\\$\d")
_URL_CHARACTER = r"(?![\u2e80-\uffff])[\w/=#%&+~@-]"
_BARE_URL = re.compile(rf"(https?://(?:[.,;:!?]{{0,3}}{_URL_CHARACTER}|\(\w*\))+)")
"""Punctuation counts only within it, and brackets only in pairs. Chinese or Japanese ends it."""
_FIRST_CJK_CHARACTER = "\u2e80"


def build_parser(renderer: type[RendererHTML]) -> MarkdownIt:
    options = {"html": False, "linkify": False, "breaks": True, "maxNesting": MAX_NESTING}
    parser = MarkdownIt("commonmark", options, renderer_cls=renderer)
    parser.enable(["table", "strikethrough"]).disable("reference")
    parser.core.ruler.before("block", "hide_pipes", _hide_pipes)
    parser.core.ruler.after("block", "complete_cells", _complete_cells)
    parser.core.ruler.push("link_urls", _link_urls)
    parser.block.ruler.before("lheading", "formula", parse_formula_lines, {"alt": ["paragraph"]})
    parser.block.ruler.at("lheading", _parse_underlined_heading)
    parser.inline.ruler.before("escape", "formula", parse_formula)
    parser.inline.ruler.at("escape", _parse_backslash)
    parser.inline.ruler.at("emphasis", _parse_emphasis)
    parser.validateLink = lambda url: bool(ALLOWED_URL_SCHEME.match(url))  # type: ignore[method-assign]
    return parser


def _split_row(line: str) -> list[str]:
    return _CELL_END.split(line.lstrip("> \t").rstrip().removeprefix("|").removesuffix("|"))


def _hide_pipes(state: StateCore) -> None:
    """Keep the pipes in a table's formulas and code from ending their cells."""
    lines = state.src.split("\n")
    num_columns = 0
    for number, (line, next_line) in enumerate(zip(lines, [*lines[1:], ""], strict=True)):
        if _DELIMITER_ROW.fullmatch(next_line):
            num_columns = len(_split_row(next_line))
        elif not line.strip():
            num_columns = 0
        # In a row that has the right number of cells, two dollar signs may be two prices.
        if num_columns and (len(_split_row(line)) > num_columns or "\\|" in line):
            lines[number] = _hide_pipes_in_row(line)
    state.src = "\n".join(lines)


def _hide_pipes_in_row(row: str) -> str:
    pieces = []
    done = 0
    position = 0
    while match := _CODE_OR_FORMULA_START.search(row, position):
        position = match.end()
        if match["ticks"]:
            hidden = _CELL_END.sub(_HIDDEN_PIPE, match[0])
        elif formula := match_formula(row, match.start(), len(row)):
            position = formula.end()
            hidden = formula[0].replace("|", _HIDDEN_PIPE)
        else:
            continue
        pieces += [row[done : match.start()], hidden]
        done = position
    return "".join(pieces) + row[done:]


def _complete_cells(state: StateCore) -> None:
    """Add a row's surplus cells, which the parser has dropped, to its last one. Show all pipes."""
    lines = state.src.split("\n")
    num_cells = 0
    for index, token in enumerate(state.tokens):
        if token.type == "tr_open":
            num_cells = 0
        elif token.type == "td_open":
            num_cells += 1
        elif token.type == "tr_close" and num_cells:
            last_cell = state.tokens[index - 2]
            row = lines[last_cell.map[0]] if last_cell.map else ""
            surplus = (cell.strip() for cell in _split_row(row)[num_cells:])
            last_cell.content = " | ".join([last_cell.content, *filter(None, surplus)])
    for token in state.tokens:
        token.content = token.content.replace(_HIDDEN_PIPE, "|")
        token.info = token.info.replace(_HIDDEN_PIPE, "|")


def _link_urls(state: StateCore) -> None:
    """Make a link of each URL that stands in plain text."""
    for block in (token for token in state.tokens if token.children):
        linked = []
        is_in_link = False
        for token in block.children or ():
            is_in_link = token.type == "link_open" or (is_in_link and token.type != "link_close")
            if is_in_link or token.type != "text":
                linked.append(token)
                continue
            for index, part in enumerate(_BARE_URL.split(token.content)):
                text = Token("text", "", 0, content=part)
                link = (
                    Token("link_open", "a", 1, {"href": part}),
                    text,
                    Token("link_close", "a", -1),
                )
                linked += link if index % 2 else [text]
        block.children = linked


def _parse_underlined_heading(state: StateBlock, first: int, end: int, silent: bool) -> bool:
    """Like CommonMark's rule, but a lone `=` is an equals sign."""
    num_tokens = len(state.tokens)
    parent_type = state.parentType
    if not lheading(state, first, end, silent):
        state.parentType = parent_type
        return False
    underline = state.getLines(state.line - 1, state.line, state.blkIndent, False)
    if len(underline.strip()) >= MIN_UNDERLINE_CHARS:
        return True
    del state.tokens[num_tokens:]
    state.line = first
    return False


def _parse_backslash(state: StateInline, silent: bool) -> bool:
    """Drop a backslash only where it guards a mark of Markdown, as in `\\$5` or `snake\\_case`.

    The word around it tells whether it belongs to a path or a regular expression instead.
    """
    start = state.pos
    if state.src[start] != "\\":
        return False
    following = state.src[start + 1 : min(start + 2, state.posMax)].strip()
    before = state.src[max(0, start - MAX_WORD_CHARS) : start + 1].split()[-1]
    word = before + state.src[start : start + MAX_WORD_CHARS].split()[0][1:]
    is_price = _PRICE.match(state.src, start)
    is_in_path = _PATH_WITH_SPACES.search(state.src, max(0, start - MAX_WORD_CHARS), start)
    if not silent:
        is_kept = not is_price and (is_in_path or _PATH_OR_PATTERN.search(word))
        state.pending += f"\\{following}" if is_kept else following
    state.pos += 1 + len(following)
    return True


def _parse_emphasis(state: StateInline, silent: bool) -> bool:
    """Like CommonMark's rule, but keep the marks of products, powers, globs and `__init__`."""
    start = state.pos
    if not silent and (name := _DUNDER_NAME.match(state.src, start, state.posMax)):
        state.pending += name[0]
        state.pos = name.end()
        return True
    if not emphasis.tokenize(state, silent):
        return False
    length = state.pos - start
    before = state.src[start - 1 : start] or " "
    after = state.src[state.pos : state.pos + 1] or " "
    follows_operand = _is_part_of_word(before) or before in ")]}"
    is_product = length == 1 and follows_operand and (_is_part_of_word(after) or after in "([")
    is_power = before.isdigit() and after.isdigit()
    is_wildcard = (before == "/" and after in "/.") or (before == "." and length == 1)
    is_file_pattern = before == "/" and length == 1
    for delimiter in state.delimiters[-length:]:
        delimiter.open &= not (follows_operand or is_wildcard)
        delimiter.close &= not (is_product or is_power or is_file_pattern)
    return True


def _is_part_of_word(character: str) -> bool:
    """Chinese and Japanese have no spaces, so their emphasis always touches a letter."""
    return character.isalnum() and character < _FIRST_CJK_CHARACTER
