"""Formulas in a real browser: typeset with their meaning, or shown as they were written."""

import unicodedata
from collections.abc import Iterator

import pytest

pytest.importorskip("playwright")

from playwright.sync_api import Page, expect

from tests.api.fakes import live_server
from tests.web.user import chat, send

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _open_chat(page: Page) -> Iterator[None]:
    with live_server() as server:
        page.goto(server.url)
        expect(page.locator("#model")).to_have_value("demo")
        yield
        page.context.close()


def show(page: Page, text: str, num_typeset: int) -> None:
    """Have the model answer with `text`, and wait until each formula has been tried."""
    send(page, text)
    expect(page.locator(".assistant[aria-busy=false] .formula").first).to_be_visible()
    expect(page.locator("[data-latex]")).to_have_count(0)
    expect(page.locator(".katex")).to_have_count(num_typeset)
    page.evaluate("document.fonts.ready")


def test_katex_loads_only_with_the_first_formula_and_brings_its_font(page: Page) -> None:
    chat(page, "It costs $5 or $6")
    assert page.evaluate("typeof katex") == "undefined"
    show(page, r"$\vec{v}$", 1)
    loaded = page.evaluate(
        "[...document.fonts].filter(f => f.status == 'loaded').map(f => f.family)"
    )
    assert "KaTeX_Math" in loaded


def test_bars_strokes_tags_percentages_and_rows_keep_their_meaning(page: Page) -> None:
    page.set_viewport_size({"width": 390, "height": 800})
    tagged = "E = " + "m + " * 30 + r"c^2 \tag{1}"
    formulas = (r"0.\overline{142857}", r"x \not= 0", "50% + 3", r"a &= 1 \\ b &= 2", tagged)
    show(page, "\n\n".join(f"$${latex}$$" for latex in formulas), len(formulas))
    spoken = page.locator(".katex-mathml mrow:first-child").all_text_contents()
    assert {"x≠0", "50%+3"} <= {unicodedata.normalize("NFC", text) for text in spoken}
    assert page.locator(".katex").nth(3).locator("mtr").count() == 2
    bar = page.locator(".overline-line").bounding_box()
    assert bar["width"] >= page.locator(".katex-html").get_by_text("142857").bounding_box()["width"]
    *_, last, tag = page.locator(".katex-html").last.locator("> *").all()
    assert tag.inner_text() == "(1)"
    assert tag.bounding_box()["x"] > last.bounding_box()["x"] + last.bounding_box()["width"] + 20


def test_unknown_endless_or_untrusted_latex_is_shown_as_it_was_written(page: Page) -> None:
    formulas = [
        *(r"$\def\a{\a}\a$", r"$\frac{1}$", r"$\unheardof{x}$", "$" + "x+" * 2001 + "1$"),
        *(r"$\href{https://example.org}{x}$", r"$\includegraphics{a.png}$", r"$\htmlId{ask}{x}$"),
        r"$\def\a{x+x}\def\b{\a\a}\b$",
        "$" + "{" * 1900 + "x" + "}" * 1901 + "$",
    ]
    show(page, "\n\n".join(formulas), 0)
    assert page.locator("code.formula").all_text_contents() == formulas


def test_text_in_a_formula_stays_text(page: Page) -> None:
    show(page, r"""$\text{<img src=x onerror=alert(1)> " style="color:red}$""", 1)
    assert page.locator(".assistant img").count() == 0
    expect(page.locator(".katex-html")).to_contain_text('<img src=x onerror=alert(1)> " style=')


def test_selection_is_copied_with_the_source_of_its_formulas(page: Page) -> None:
    source = r"$x = \frac{-b \pm \sqrt{b^2 - 4ac}}{2a}$"
    show(page, f"So {source} holds.", 1)
    # The last word may come with a later rendering, which would drop the selection.
    expect(page.locator("p:has(.katex)")).to_contain_text("holds.")
    page.context.grant_permissions(["clipboard-read"])
    for part, copied in ((".katex-html .mfrac", source), ("p:has(.katex)", f"So {source} holds.")):
        page.locator(part).evaluate("part => getSelection().selectAllChildren(part)")
        page.evaluate("document.activeElement.blur()")
        page.keyboard.press("ControlOrMeta+C")
        assert page.evaluate("navigator.clipboard.readText()").strip() == copied
    expect(page.locator(".katex")).to_have_count(1)
