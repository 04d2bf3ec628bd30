"""Renders a model's Markdown as safe HTML that cannot run scripts.

Tags in the text are shown as text, links lead to the web only, and images become links: loading one
could leak the conversation to its server.
"""

import html
import logging
import re
from collections.abc import Sequence
from typing import Any
from xml.etree.ElementTree import Element, tostring

from latex2mathml.converter import convert_to_element
from markdown_it import MarkdownIt
from markdown_it.renderer import RendererHTML
from markdown_it.rules_inline import StateInline
from markdown_it.token import Token
from pygments import highlight
from pygments.formatters import HtmlFormatter
from pygments.lexers import get_lexer_by_name
from pygments.util import ClassNotFound

from pxd.docs import anchor_of
from pxd.web.markdown_process import Rendered

log = logging.getLogger(__name__)

MAX_HIGHLIGHTED_CHARS = 16 << 10
"""Code blocks with more characters are not highlighted, since that takes time."""
MAX_FORMULA_CHARS = 2000

_NEW_TAB = 'target="_blank" rel="noopener noreferrer"'
_LINE_END = re.compile(r"\r\n?|\n")
_ALLOWED_URL_SCHEME = re.compile(r"(https?|mailto):", re.IGNORECASE)
# Matches $$...$$, \[...\], \(...\) and $...$. To leave prices alone, the last form must have no
# space just inside its dollars, and no digit after them.
_FORMULA = re.compile(
    r"\$\$(?P<block>.+?)\$\$|\\\[(?P<bracket>(?:[^\\]|\\[^\[\]])+?)\\\]"
    r"|\\\((?P<paren>(?:[^\\]|\\[^()])+?)\\\)"
    r"|\$(?P<inline>[^\s$](?:[^$\n]*[^\s$\\])?)\$(?!\d)",
    re.DOTALL,
)
_MACRO_DEFINITION = re.compile(r"\\(new|renew|provide|def|let|Declare)")
"""A formula that defines commands could grow without end."""
_SAFE_ATTRIBUTES = {
    *("display", "mathvariant", "stretchy", "fence", "form", "separator", "accent", "columnalign"),
    *("linethickness", "scriptlevel", "displaystyle", "minsize", "maxsize", "width", "lspace"),
    *("rspace", "movablelimits", "columnspacing", "rowspacing", "columnlines", "rowlines"),
}
"""Attributes of MathML that a formula may have. `href` would be a link."""


def render(text: str, *, colors: bool = True) -> Rendered:
    """Render a completion that may still grow. May take any time and memory, so the daemon
    runs it in `pxd.web.markdown_worker`."""
    tokens = _MARKDOWN.parse(text)
    # Only the last block can still change.
    last_block = max(
        (index for index, token in enumerate(tokens) if _begins_block(token)), default=0
    )
    done = _MARKDOWN.renderer.render(tokens[:last_block], _MARKDOWN.options, {"colors": colors})
    rest = _MARKDOWN.renderer.render(tokens[last_block:], _MARKDOWN.options, {"colors": colors})

    line_offsets = [0, *(match.end() for match in _LINE_END.finditer(text))]
    line_range = tokens[last_block].map if tokens else None
    rest_offset = line_offsets[line_range[0]] if line_range else 0
    utf16_length = len(text[:rest_offset].encode("utf-16-le")) // 2
    # The browser cuts its text at this length, and JavaScript counts in UTF-16.
    return Rendered(done, rest, utf16_length)


def render_guide(text: str) -> str:
    """Render one of pxd's own guides: headings get ids, and links may lead to other guides."""
    markdown = MarkdownIt("commonmark", {"html": False}, renderer_cls=_GuideRenderer)
    return str(markdown.enable("table").render(text, {"colors": True}))


def _begins_block(token: Token) -> bool:
    return token.level == 0 and token.nesting >= 0 and token.map is not None


def render_formula(latex: str, display: str) -> str:
    """Convert LaTeX to MathML, or show its source if that fails."""
    if len(latex) <= MAX_FORMULA_CHARS and not _MACRO_DEFINITION.search(latex):
        try:
            return tostring(_sanitize(convert_to_element(latex, display=display)), "unicode")
        except Exception as error:  # noqa: BLE001  (it raises whatever its parser stumbles over)
            log.debug("a formula is shown as it was written: %s", type(error).__name__)
    return f'<code class="formula">{html.escape(latex)}</code>'


def _sanitize(element: Element) -> Element:
    """Drop unsafe attributes from MathML, and unescape its texts.

    The converter escapes only some characters: it writes `&#x0002B;`, but leaves `<` as it is.
    """
    for part in element.iter():
        part.text = html.unescape(part.text or "")
        part.attrib = {name: part.attrib[name] for name in part.attrib if name in _SAFE_ATTRIBUTES}
    return element


def _parse_formula(state: StateInline, silent: bool) -> bool:
    """Consume a formula at the parser's position, and return whether there was one.

    This is an inline rule of markdown-it, which passes `silent` to skip without making a token.
    """
    if state.src[state.pos] not in "$\\":
        return False
    match = _FORMULA.match(state.src, state.pos)
    if match is None:
        return False
    if not silent:
        token = state.push("formula", "math", 0)
        token.content = match[match.lastgroup or 0].strip()
        token.meta = {"display": "block" if match.lastgroup in ("block", "bracket") else "inline"}
    state.pos = match.end()
    return True


class _Renderer(RendererHTML):
    """markdown-it calls the method that is named after each token's type."""

    def formula(self, tokens: Sequence[Token], index: int, *_: Any) -> str:
        return render_formula(tokens[index].content, tokens[index].meta["display"])

    def image(self, tokens: Sequence[Token], index: int, *_: Any) -> str:
        source = html.escape(str(tokens[index].attrs["src"]))
        label = html.escape(tokens[index].content or "image")
        return f'<a href="{source}" {_NEW_TAB}>{label}</a>'

    def link_open(self, tokens: Sequence[Token], index: int, *_: Any) -> str:
        return f'<a href="{html.escape(str(tokens[index].attrs["href"]))}" {_NEW_TAB}>'

    def code_block(self, tokens: Sequence[Token], index: int, *_: Any) -> str:
        return _render_code(tokens[index].content, "")

    def fence(self, tokens: Sequence[Token], index: int, _: Any, env: Any) -> str:
        info = tokens[index].info.split()
        language = info[0][:40] if info else ""
        return _render_code(tokens[index].content, language, colors=env["colors"])

    def table_open(self, *_: Any) -> str:
        return '<div class="table" tabindex="0" role="region" aria-label="Table"><table>'

    def table_close(self, *_: Any) -> str:
        return "</table></div>"

    def th_open(self, tokens: Sequence[Token], index: int, *_: Any) -> str:
        return _open_table_cell(tokens[index])

    def td_open(self, tokens: Sequence[Token], index: int, *_: Any) -> str:
        return _open_table_cell(tokens[index])


class _GuideRenderer(_Renderer):
    def heading_open(self, tokens: Sequence[Token], index: int, *_: Any) -> str:
        return f'<{tokens[index].tag} id="{anchor_of(tokens[index + 1].content)}">'

    def link_open(self, tokens: Sequence[Token], index: int, *_: Any) -> str:
        target = str(tokens[index].attrs["href"])
        if _ALLOWED_URL_SCHEME.match(target):
            return super().link_open(tokens, index)
        return f'<a href="{html.escape(target.replace(".md", ""))}">'

    def image(self, tokens: Sequence[Token], index: int, *_: Any) -> str:
        source = html.escape(str(tokens[index].attrs["src"]))
        return f'<img src="{source}" alt="{html.escape(tokens[index].content)}">'


def _open_table_cell(token: Token) -> str:
    """Open a table cell, aligned by a class, because the page's CSP forbids inline styles."""
    align = str(token.attrs.get("style", "")).removeprefix("text-align:")
    if align in ("center", "right"):
        return f'<{token.tag} class="{align}">'
    return f"<{token.tag}>"


def _render_code(source: str, language: str, *, colors: bool = False) -> str:
    code_html = html.escape(source)
    if colors and language and len(source) <= MAX_HIGHLIGHTED_CHARS:
        try:
            lexer = get_lexer_by_name(language, stripnl=False, ensurenl=False)
            code_html = highlight(source, lexer, HtmlFormatter(nowrap=True))
        except ClassNotFound:
            pass
    label = html.escape(language) or "text"
    return (
        f'<figure class="code"><figcaption><span>{label}</span>'
        f'<button type="button" data-copy>Copy</button></figcaption>'
        f'<pre tabindex="0"><code>{code_html}</code></pre></figure>'
    )


def _build_parser() -> MarkdownIt:
    options = {"html": False, "linkify": False, "maxNesting": 40}
    markdown = MarkdownIt("commonmark", options, renderer_cls=_Renderer)
    markdown.enable(["table", "strikethrough"])
    markdown.inline.ruler.before("escape", "formula", _parse_formula)
    markdown.validateLink = lambda url: bool(_ALLOWED_URL_SCHEME.match(url))  # type: ignore[method-assign]
    return markdown


_MARKDOWN = _build_parser()
