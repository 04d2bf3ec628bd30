"""A streamed answer is broken between words."""

import pytest

from pxd.cli.commands.chat.plain_output import WordWrapper


@pytest.mark.parametrize("size", [1, 3, 100])
def test_lines_break_between_words_however_the_text_arrives(size: int) -> None:
    text = "one two three four five\n\n  indented"
    wrapper = WordWrapper(10)
    printed = "".join(wrapper.feed(text[at : at + size]) for at in range(0, len(text), size))
    assert printed + wrapper.end_line() == "one two\nthree four\nfive\n\n  indented"


def test_text_without_spaces_is_not_held_back() -> None:
    assert WordWrapper(80).feed("字" * 31) == "字" * 30
