"""Renders a model's Markdown as safe HTML that cannot run scripts.

Tags in the text are shown as text, links lead to the web only, and images become links: loading one
could leak the conversation to its server.
"""

import html
import re
from collections.abc import Sequence
from typing import Any

from markdown_it import MarkdownIt
from markdown_it.renderer import RendererHTML
from markdown_it.token import Token
from pygments import highlight
from pygments.formatters import HtmlFormatter
from pygments.lexers import get_lexer_by_name
from pygments.util import ClassNotFound

from pxd.docs import anchor_of
from pxd.web.markdown_parser import ALLOWED_URL_SCHEME, MAX_NESTING, build_parser
from pxd.web.markdown_process import Rendered, render_verbatim

MAX_HIGHLIGHTED_CHARS = 16 << 10
"""Code blocks with more characters are not highlighted, since that takes time."""

_NEW_TAB = 'target="_blank" rel="noopener noreferrer"'
_LINE_END = re.compile(r"\r\n?|\n")
_ESCAPED_BREAK_TAG = re.compile(r"&lt;br ?/?&gt;", re.IGNORECASE)


def render(text: str, *, colors: bool = True) -> Rendered:
    """Render a completion that may still grow. May take any time and memory, so the daemon
    runs it in `pxd.web.markdown_worker`."""
    tokens = _MARKDOWN.parse(text)
    if any(token.level >= MAX_NESTING - 1 for token in tokens):
        return Rendered("", render_verbatim(text), 0)
    # More text can still change all that follows the last blank line between two blocks.
    lines = _LINE_END.split(text)
    first_open_token = 0
    first_open_line = 0
    for index, token in enumerate(tokens):
        if token.level == 0 and token.map and not lines[token.map[0] - 1].strip():
            first_open_token = index
            first_open_line = token.map[0]
    env = {"colors": colors}
    done = _MARKDOWN.renderer.render(tokens[:first_open_token], _MARKDOWN.options, env)
    rest = _MARKDOWN.renderer.render(tokens[first_open_token:], _MARKDOWN.options, env)

    line_offsets = [0, *(match.end() for match in _LINE_END.finditer(text))]
    # The browser cuts its text at this length, and JavaScript counts in UTF-16.
    utf16_length = len(text[: line_offsets[first_open_line]].encode("utf-16-le")) // 2
    return Rendered(done, rest, utf16_length)


def render_guide(text: str) -> str:
    """Render one of pxd's own guides: headings get ids, and links may lead to other guides."""
    markdown = MarkdownIt("commonmark", {"html": False}, renderer_cls=_GuideRenderer)
    return str(markdown.enable("table").render(text, {"colors": True}))


class _Renderer(RendererHTML):
    """markdown-it calls the method that is named after each token's type."""

    def image(self, tokens: Sequence[Token], index: int, *_: Any) -> str:
        label = html.escape(tokens[index].content or "image")
        return f"{_open_link(tokens[index], 'src')}{label}</a>"

    def link_open(self, tokens: Sequence[Token], index: int, *_: Any) -> str:
        return _open_link(tokens[index], "href")

    def code_block(self, tokens: Sequence[Token], index: int, *_: Any) -> str:
        return _render_code(tokens[index].content, "")

    def fence(self, tokens: Sequence[Token], index: int, _: Any, env: Any) -> str:
        return _render_code(tokens[index].content, tokens[index].info.strip(), colors=env["colors"])

    def table_open(self, *_: Any) -> str:
        return '<div class="table" tabindex="0" role="region" aria-label="Table"><table>'

    def table_close(self, *_: Any) -> str:
        return "</table></div>"

    def th_open(self, tokens: Sequence[Token], index: int, *_: Any) -> str:
        return _open_table_cell(tokens[index])

    def td_open(self, tokens: Sequence[Token], index: int, *_: Any) -> str:
        return _open_table_cell(tokens[index])


class _CompletionRenderer(_Renderer):
    def formula(self, tokens: Sequence[Token], index: int, *_: Any) -> str:
        """Show it as it was written, until `static/formulas.js` has typeset it."""
        token = tokens[index]
        attributes = f'class="formula {token.info}" data-latex="{html.escape(token.content)}"'
        return f"<code {attributes}>{html.escape(token.markup)}</code>"

    def verbatim(self, tokens: Sequence[Token], index: int, *_: Any) -> str:
        return render_verbatim(tokens[index].content)

    def softbreak(self, tokens: Sequence[Token], index: int, *_: Any) -> str:
        # A displayed formula has a line of its own anyway.
        neighbors = tokens[max(0, index - 1) : index + 2]
        return "\n" if any(token.info == "block" for token in neighbors) else "<br>\n"

    def list_item_open(self, tokens: Sequence[Token], index: int, *_: Any) -> str:
        """Keep an item's own number, and a plus sign, which may be that of a sum."""
        token = tokens[index]
        if token.info:
            return f'<li value="{int(token.info)}">'
        return '<li class="plus">' if token.markup == "+" else "<li>"

    def table_open(self, *arguments: Any) -> str:
        *_, env = arguments
        env["is_in_table"] = True
        return super().table_open()

    def table_close(self, *arguments: Any) -> str:
        *_, env = arguments
        env["is_in_table"] = False
        return super().table_close()

    def text(self, tokens: Sequence[Token], index: int, _: Any, env: Any) -> str:
        """`<br>` is the only way to break a cell's line. Elsewhere, the text is about that tag."""
        escaped = html.escape(tokens[index].content)
        is_whole_cell = len(tokens) == 1 and _ESCAPED_BREAK_TAG.fullmatch(escaped)
        if env.get("is_in_table") and not is_whole_cell:
            return _ESCAPED_BREAK_TAG.sub("<br>", escaped)
        return escaped


class _GuideRenderer(_Renderer):
    def heading_open(self, tokens: Sequence[Token], index: int, *_: Any) -> str:
        return f'<{tokens[index].tag} id="{anchor_of(tokens[index + 1].content)}">'

    def link_open(self, tokens: Sequence[Token], index: int, *_: Any) -> str:
        target = str(tokens[index].attrs["href"])
        if ALLOWED_URL_SCHEME.match(target):
            return super().link_open(tokens, index)
        return f'<a href="{html.escape(target.replace(".md", ""))}">'

    def image(self, tokens: Sequence[Token], index: int, *_: Any) -> str:
        source = html.escape(str(tokens[index].attrs["src"]))
        return f'<img src="{source}" alt="{html.escape(tokens[index].content)}">'


def _open_link(token: Token, url_attribute: str) -> str:
    url = html.escape(str(token.attrs[url_attribute]))
    title = html.escape(str(token.attrs.get("title", "")))
    return (
        f'<a href="{url}" title="{title}" {_NEW_TAB}>' if title else f'<a href="{url}" {_NEW_TAB}>'
    )


def _open_table_cell(token: Token) -> str:
    """Open a table cell, aligned by a class, because the page's CSP forbids inline styles."""
    align = str(token.attrs.get("style", "")).removeprefix("text-align:")
    if align in ("center", "right"):
        return f'<{token.tag} class="{align}">'
    return f"<{token.tag}>"


def _render_code(source: str, caption: str, *, colors: bool = False) -> str:
    """Render a code block. The first word of its `caption` is the language."""
    code_html = html.escape(source)
    if colors and caption and len(source) <= MAX_HIGHLIGHTED_CHARS:
        try:
            lexer = get_lexer_by_name(caption.split()[0], stripnl=False, ensurenl=False)
            code_html = highlight(source, lexer, HtmlFormatter(nowrap=True))
        except ClassNotFound:
            pass
    label = html.escape(caption) or "text"
    return (
        f'<figure class="code"><figcaption><span>{label}</span>'
        f'<button type="button" data-copy>Copy</button></figcaption>'
        f'<pre tabindex="0"><code>{code_html}</code></pre></figure>'
    )


_MARKDOWN = build_parser(_CompletionRenderer)
