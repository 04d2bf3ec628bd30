"""A model's Markdown becomes HTML that runs, loads and opens nothing by itself."""

import re
from html.parser import HTMLParser

import pytest

from pxd.web.markdown import MAX_FORMULA_CHARS, render

TAGS = {
    *("a", "blockquote", "br", "button", "code", "del", "div", "em", "figcaption", "figure", "h1"),
    *("hr", "li", "ol", "p", "pre", "s", "span", "strong", "table", "tbody", "td", "th", "thead"),
    *("tr", "ul", "math", "mrow", "mi", "mo", "mn", "mfrac", "mtext", "msup", "msub", "mstyle"),
}
ATTRIBUTES = {
    *("class", "href", "target", "rel", "type", "tabindex", "role", "aria-label", "data-copy"),
    *("display", "mathvariant", "start", "stretchy"),
}


class Elements(HTMLParser):
    def __init__(self, html: str) -> None:
        super().__init__()
        self.found: list[tuple[str, dict[str, str | None]]] = []
        self.feed(html)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.found.append((tag, dict(attrs)))


def html(text: str) -> str:
    shown = render(text)
    return shown.done + shown.rest


EVIL = '<img src=x onerror="alert(1)"><svg/onload=alert(1)><script>alert(1)</script>'


@pytest.mark.parametrize(
    "text",
    [
        EVIL,
        f"# {EVIL}\n\n> {EVIL}\n\n- {EVIL}",
        f"| a |\n|--|\n| {EVIL} |",
        f"```{EVIL}\n{EVIL}\n```",
        f"```html\n{EVIL}\n```",
        f"    {EVIL}",
        f"`{EVIL}`",
        "[a](javascript:alert(1)) [b](JaVaScRiPt:alert(1)) [c](data:text/html,x) [d](vbscript:x)",
        "<javascript:alert(1)> [e](&#106;avascript:alert(1)) [f]( java\nscript:alert(1))",
        "![p](javascript:alert(1)) ![q](https://spy.example/?secret)",
        f'[x](https://a.example/"onclick="alert(1) "{EVIL}")',
        f"$\\text{{{EVIL}}}$ $$\\text{{&lt;img src=x onerror=alert(1)&gt;}}$$",
        r"$\href{javascript:alert(1)}{x}$ $\style{color:red}{x}$ $\class{a}{x}$",
        r"$x < 3 & \unknown{<b>}$",
    ],
)
def test_xss_payloads_render_only_allowed_tags_attributes_and_urls(text: str) -> None:
    for tag, attributes in Elements(html(text)).found:
        assert tag in TAGS
        assert set(attributes) <= ATTRIBUTES
        assert re.match(r"(https?|mailto):", attributes.get("href") or "https:")


def test_render_supports_bold_math_tables_and_code_highlighting() -> None:
    shown = html(
        "**bold** $x^2$ costs $5 or $6\n\n| a |\n|--:|\n| 1 |\n\n```python\nreturn 1\n```\n"
    )
    assert "<strong>bold</strong>" in shown
    assert "<msup><mi>x</mi><mn>2</mn></msup>" in shown
    assert "costs $5 or $6" in shown
    assert '<td class="right">1</td>' in shown
    assert '<span class="k">return</span>' in shown


def test_incremental_rendering_equals_rendering_the_whole_text() -> None:
    """What is done need not be sent again, and the parts together are the whole."""
    text = (
        "# 🙂 Title\r\n\r\nSome *text*\n\n- one\n- two\n\n```js\nlet a\n\nlet b\n```\n\nThe end\n"
    )
    parts, begin = "", 0
    for end in range(1, len(text) + 1):
        left = text.encode("utf-16-le")[2 * begin : 2 * len(text[:end].encode("utf-16-le")) // 2]
        shown = render(left.decode("utf-16-le"))
        parts += shown.done
        begin += shown.length
    assert begin > 0
    assert (parts + shown.rest) == html(text)


@pytest.mark.parametrize(
    "latex",
    [
        r"\newcommand{\a}{xx}\newcommand{\b}{\a\a}\b",
        r"\def\a{\a}\a",
        "{" * (MAX_FORMULA_CHARS // 2),
        "x" * (MAX_FORMULA_CHARS + 1),
        r"\frac",
    ],
)
def test_oversized_invalid_or_macro_latex_is_shown_as_code(latex: str) -> None:
    assert '<code class="formula">' in html(f"${latex}$")
