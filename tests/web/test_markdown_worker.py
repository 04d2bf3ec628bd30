"""A text that takes too much time or space is shown more simply, and the next one as usual."""

import html

import pytest

from pxd.web.markdown import render
from pxd.web.markdown_process import MarkdownRenderer


@pytest.mark.slow
def test_expensive_markdown_falls_back_to_uncolored_or_plain_text() -> None:
    renderer = MarkdownRenderer()
    exponential = '```rita\n"' + "1" * 80
    assert renderer.render(exponential) == render(exponential, colors=False)
    expanding = ("|<b>" * 250 + "\n" + "|-" * 250 + "\na" * 250 + "\n\n") * 8  # Empty cells.
    assert renderer.render(expanding).rest == f'<p class="plain">{html.escape(expanding)}</p>'
    usual = "*a*\n\n```python\nimport os\n```"
    assert renderer.render(usual) == render(usual) != render(usual, colors=False)
