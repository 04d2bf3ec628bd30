"""What a person sees of an answer, in the end and in the scrollback."""

import io

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.console import Console

from pxd.cli.commands.chat import completion_view
from pxd.cli.commands.chat.completion_view import CompletionView
from pxd.cli.commands.chat.terminal_markdown import split_blocks

pytestmark = pytest.mark.slow

CODE = "".join(f"print({number})\n" for number in range(40))
ANSWER = f"""# Title

Some **bold** words with [a link](https://example.org).

```python
{CODE}```

| way | time |
| --- | --- |
| first | 1 |
| much longer than the head | 22 |

1. one
2. two

The end & <nothing> [bold]more[/bold].
"""


def seen(pieces: list[str], monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The lines that stay, on a terminal of 12 lines: each as it is printed for good."""
    monkeypatch.setattr(completion_view, "REDRAW_INTERVAL_S", 1e-9)
    view = CompletionView()
    output = io.StringIO()
    view._console = Console(file=output, width=60, height=12, color_system=None)
    for piece in pieces:
        view.add(piece)
    view.__exit__()
    return output.getvalue().splitlines()


@pytest.mark.parametrize("size", [1, 7, 50])
def test_rendered_markdown_is_independent_of_chunk_size(
    size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    pieces = [ANSWER[at : at + size] for at in range(0, len(ANSWER), size)]
    lines = seen(pieces, monkeypatch)
    assert lines == seen([ANSWER], monkeypatch)
    assert lines[:3] == ["Title", "", "Some bold words with a link (https://example.org)."]
    assert [line for line in lines if "print" in line] == CODE.splitlines()
    assert " much longer than the head  22" in lines
    assert lines[-1] == "The end & <nothing> [bold]more[/bold]."


@pytest.mark.parametrize("layout", ["{}", "> # {}", "| a |\n| - |\n| {} |"])
def test_decoded_link_cannot_control_the_terminal(
    layout: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = "".join(seen([layout.format("<https://a.example/%1Bc%C2%9B2J>")], monkeypatch))
    assert "a.example" in text
    assert text.isprintable()


@given(st.text("a#`|-\n *1.>"), st.text("a#`|-\n *1.>"))
def test_split_blocks_keeps_finished_blocks_when_lines_are_appended(text: str, more: str) -> None:
    done = split_blocks(text)[:-1]
    assert split_blocks(f"{text}\n{more}")[: len(done)] == done
    assert not done or "\n".join(split_blocks(text)) == text


def test_code_is_shown_plain_if_highlighting_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(completion_view, "RENDER_TIMEOUT_S", 0.2)
    lines = seen(['```rita\n"', "1" * 80, "\n```\n\nThe end"], monkeypatch)
    assert "".join(lines).count("1") == 80
    assert lines[-1] == "The end"
