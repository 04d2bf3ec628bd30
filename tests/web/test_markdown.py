"""A model's Markdown becomes HTML that runs, loads and opens nothing by itself."""

import random
import re
from collections import Counter
from html import unescape
from html.parser import HTMLParser

import pytest

from pxd.web.markdown import render

TAGS = {
    *("a", "blockquote", "br", "button", "code", "del", "div", "em", "figcaption", "figure", "h1"),
    *("hr", "li", "ol", "p", "pre", "s", "span", "strong", "table", "tbody", "td", "th", "thead"),
    *("tr", "ul"),
}
ATTRIBUTES = {
    *("class", "href", "target", "rel", "type", "tabindex", "role", "aria-label", "data-copy"),
    *("data-latex", "start", "title"),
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
    assert 'data-latex="x^2"' in shown
    assert "costs $5 or $6" in shown
    assert '<td class="right">1</td>' in shown
    assert '<span class="k">return</span>' in shown


def render_as_it_streams(text: str, step: int) -> str:
    """Do what the page does: it does not send again what is done."""
    parts, begin = "", 0
    for end in (*range(1, len(text), step), len(text)):
        shown = render(text[:end].encode("utf-16-le")[2 * begin :].decode("utf-16-le"))
        parts += shown.done
        begin += shown.length
    assert begin > 0
    return parts + shown.rest


def test_incremental_rendering_equals_rendering_the_whole_text() -> None:
    text = (
        "# 🙂 Title\r\n\r\nSome *text*\n\n- one\n- two\n\n```js\nlet a\n\nlet b\n```\n\n"
        "So we get $$\nx\n- 1\n$$\n\n\\[\na\n\n+ b\n\\]\n\nThe end\n"
    )
    assert render_as_it_streams(text, 1) == html(text)


BACKSLASHED = (
    *(r"C:\Users\me\.ssh\config", r"\\nas\share", r"D:\_build", r"C:\temp\*.txt", r"logs\*.log"),
    *(r"%APPDATA%\_cache", r".\#notes", r"C:\$Recycle.Bin", "C:\\", r"HKLM\Software\(Default)"),
    *(r"\d+\.\d+", r"^\$\d+", r"\(\d{3}\)", r"\[INFO\]", r"\[(.*?)\]", r"a\.b\+", r"s/\//\\/g"),
)


def visible_text(markup: str) -> str:
    """Return what a reader sees, with a line break for `<br>` and a tab between cells."""
    markup = re.sub(r'<li value="(\d+)">', r"\1. ", markup.replace("\n", " "))
    markup = markup.replace('<li class="plus">', "+ ").replace("<br> ", "<br>")
    markup = markup.replace("<br>", "\n").replace("</td> <td>", "\t")
    return unescape(re.sub("<[^>]*>", "", markup)).strip()


@pytest.mark.parametrize(
    "text",
    [
        "Rain on the roof,\nwind at the door",
        "a\n=\nb",
        "2*3*4 and 2**3**4 and (a+b)*(c+d)*(e) and π*r*r",
        "Call __init__ in src/*/tests/*.py, or match a.*b.*c",
        "Use **/*.py",
        "*.py and src/*.js",
        "PATH=$HOME/bin:$PATH and ${a}${b} and $(pwd)/$(date)",
        "$10 now and $8 later, $5-$6, or 5$ and 6$",
        "Cheap is $, fair is $$, and dear is $$ or $$$",
        "Use the <br> tag",
        "[1]: https://example.org/source",
        "1991. Linux",
        r"C:\Program Files\_cache\$old",
        r'sed "s/\(foo\)/\1/" and grep "\[0-9\]"',
        *(f"Use {word} here" for word in BACKSLASHED),
        "Open C:\\temp\\\nand go on",
    ],
)
def test_prose_is_shown_as_it_was_written(text: str) -> None:
    assert visible_text(html(text)) == text


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("**A**pple", "<strong>A</strong>pple"),
        ("*a 2*3 b*", "<em>a 2*3 b</em>"),
        ("(*this*), **that**.", "(<em>this</em>), <strong>that</strong>."),
        ("这是**重点**内容", "这是<strong>重点</strong>内容"),
        (r"\*a\* costs \$5, snake\_case, \#1", "*a* costs $5, snake_case, #1"),
        (r"It costs \$5 (\$4+\$1)", "It costs $5 ($4+$1)"),
        ("Title\n=====", "<h1>Title</h1>"),
        ("- Price: $$\n- Food: good\n- Drinks: $$", "<li>Food: good</li>"),
        ("```\necho $$\n- a | b\n```", "echo $$\n- a | b"),
    ],
)
def test_markdown_that_is_meant_still_works(text: str, expected: str) -> None:
    assert expected in html(text)


@pytest.mark.parametrize(
    ("text", "formulas"),
    [
        ("It is\n\\[\nx^2\n- 2x\n+ 1\n\\] here", ["x^2 - 2x + 1"]),
        ("It is $$\na\n=\nb\n$$", ["a = b"]),
        ("1. So:\n   $$\n   a\n   - b\n   $$", ["a - b"]),
        ("1. So: \\[\na\n- b\n\\]", ["a - b"]),
        ("> $$\n> a\n> - b\n> $$", ["a - b"]),
        ("\\begin{align}\na\n- b\n\\end{align}", [r"\begin{align} a - b \end{align}"]),
        (r"It is $30^\circ$C, or $5 and $6", [r"30^\circ"]),
        (r"$\$5 + x$ and the $n$th, H$_2$O and $ y $", [r"\$5 + x", "n", "_2", "y"]),
        (r"\(\delta\), \(\sin x\) and \[x\]", [r"\delta", r"\sin x", "x"]),
    ],
)
def test_formula_is_found_with_all_its_signs(text: str, formulas: list[str]) -> None:
    found = [attributes.get("data-latex") for _, attributes in Elements(html(text)).found]
    assert [" ".join(latex.split()) for latex in found if latex] == formulas


def test_formula_that_is_not_closed_yet_is_shown_as_it_was_written() -> None:
    assert html("$$\nx\n- 2") == '<p class="plain">$$\nx\n- 2</p>'


@pytest.mark.parametrize(
    ("row", "cells"),
    [
        ("| $|x|$ is even | `a|b` |", "$|x|$ is even\ta|b"),
        ("| $5 | 6$ |", "$5\t6$"),
        ("| one<br>two | <br> |", "one\ntwo\t<br>"),
        ("| 1 | 2 | 3 |", "1\t2 | 3"),
    ],
)
def test_table_row_keeps_all_its_cells(row: str, cells: str) -> None:
    body = html(f"| $|a|$ | b |\n|---|---|\n{row}").partition("<tbody>")[2]
    assert visible_text(body) == cells


def test_text_that_is_nested_too_deeply_is_not_dropped() -> None:
    assert "deep" in html("> " * 50 + "deep")


class RandomAnswer:
    """Writes Markdown as models do, and counts the characters that are not its syntax."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.content = Counter[str]()
        self.words: list[str] = []
        blocks = [self.block() for _ in range(6)]
        self.text = "\n\n".join([self.word(), *blocks])

    def keep(self, text: str) -> str:
        self.content.update("".join(text.split()))
        return text

    def word(self) -> str:
        self.words.append("".join(self.rng.choices("abcxyz", k=3)) + str(len(self.words)))
        return self.keep(self.words[-1])

    def operand(self) -> str:
        return self.keep(self.rng.choice(["x", "y", "7", "42", "3.5"]))

    def term(self) -> str:
        shape = self.rng.choice(
            [
                *("@", "@^{@}", r"\frac{@}{@}", r"\sqrt{@}", r"\boxed{@}", r"\cancel{@}"),
                *(r"\unheardof{@}", r"\text{@}", r"\begin{pmatrix}{@}&@\end{pmatrix}", "|@|", "@%"),
            ]
        )
        self.keep(re.sub("[^|%]", "", shape))
        return re.sub("@", lambda _: self.operand(), shape)

    def formula(self, gap: str) -> str:
        rest = (f"{gap}{self.keep(self.rng.choice('+-=<>'))} {self.term()}" for _ in range(2))
        return self.term() + "".join(rest)

    def span(self) -> str:
        match self.rng.randrange(9):
            case 0:
                return (
                    self.keep(self.rng.choice(["*", "**", "/", "^"])).join(
                        [self.operand(), self.operand()]
                    )
                    + f"{self.keep('*')}{self.operand()}"
                )
            case 1:
                return self.keep(self.rng.choice(["$5", "$12.50", "$HOME/bin:$PATH", "<b>", "<"]))
            case 2:
                opener, closer = self.rng.choice([("$", "$"), (r"\(", r"\)"), ("$$", "$$")])
                return f"{opener}{self.formula(' ')}{closer}"
            case 3:
                mark = self.rng.choice(["*", "**", "_", "~~", "`"])
                return f"{mark}{self.word()}{mark}"
            case 4:
                return f"[{self.word()}](https://example.org)"
            case 5:
                return self.keep(self.rng.choice(BACKSLASHED))
            case _:
                return self.word()

    def line(self) -> str:
        return " ".join([self.word(), *(self.span() for _ in range(self.rng.randrange(4)))])

    def block(self, depth: int = 0) -> str:
        match self.rng.randrange(8 if depth < 2 else 6):
            case 0:
                return f"## {self.line()}"
            case 1:
                opener, closer = self.rng.choice([("$$", "$$"), (r"\[", r"\]")])
                before, after = (self.rng.choice(" \n") for _ in range(2))
                formula = self.formula("\n")
                return f"{self.word()}{before}{opener}\n{formula}\n{closer}{after}{self.word()}"
            case 2:
                rows = [[self.span() for _ in range(self.rng.randint(1, 3))] for _ in range(2)]
                rows = [[self.word(), self.word()], ["---", "--:"], *rows]
                return "\n".join(f"| {' | '.join(row)} |" for row in rows)
            case 3:
                return f"```{self.word()} {self.word()}\n{self.line()}\n```"
            case 4:
                return f"{self.keep('[1]: https://example.org')} {self.word()}"
            case 5:
                return f"{self.line()}\n{self.line()}"
            case 6:
                return "> " + self.block(depth + 1).replace("\n", "\n> ")
            case _:
                marker = self.rng.choice(["-", "*", "+", f"{self.rng.randrange(99)}."])
                self.keep(marker.strip("-*"))
                indent = " " * (len(marker) + 1)
                return f"{marker} " + self.block(depth + 1).replace("\n", f"\n{indent}")


@pytest.mark.parametrize("first_seed", range(0, 300, 100))
def test_random_answers_keep_every_word_digit_and_operator(first_seed: int) -> None:
    for seed in range(first_seed, first_seed + 100):
        answer = RandomAnswer(seed)
        markup = render_as_it_streams(answer.text, 40) if seed % 10 == 0 else html(answer.text)
        shown = visible_text(markup)
        assert [word for word in answer.words if word not in shown] == [], answer.text
        assert answer.content - Counter(shown) == Counter(), answer.text


@pytest.mark.parametrize(
    ("text", "urls"),
    [
        ("See https://a.example/x_y?b=1&c=2.", ["https://a.example/x_y?b=1&c=2"]),
        ("(https://a.example/Köln_(Stadt)), or", ["https://a.example/Köln_(Stadt)"]),
        ("见https://a.example的", ["https://a.example"]),
        ("[https://a.example](https://b.example) `https://c.example`", ["https://b.example"]),
    ],
)
def test_bare_url_becomes_a_link(text, urls):
    assert [each["href"] for tag, each in Elements(html(text)).found if tag == "a"] == urls
