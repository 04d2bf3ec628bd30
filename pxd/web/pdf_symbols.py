"""The ticks, boxes and bullets of symbol fonts, which a PDF's text has as letters or digits."""

from pypdf._codecs import charset_encoding

_BOXES = {0x6F: "☐", 0xA8: "☐", 0xFB: "✗", 0xFC: "✓", 0xFD: "☒", 0xFE: "☑"}
_BY_FONT = {
    "wingdings2": dict(zip(b"*OPQRST\x98\x99\xa3", "☐✗✓☒☑☒☒●○☐", strict=True)),
    "wingdings3": {},
    "wingdings": _BOXES | dict(zip(b"lmnpqrvx\xa1\xa4\xa7\xd8", "●○■☐☐☐❖☒○◉▪➢", strict=True)),
    "webdings": dict(zip(b"acr", "✓☐✗", strict=True)),
    "dingbats": dict(enumerate(charset_encoding["/ZapfDingbats"][33:], 33)),
    # LibreOffice draws Wingdings in this font, whose letters are real ones.
    "opensymbol": {0xF000 + code: symbol for code, symbol in _BOXES.items()},
}
SYMBOLS = {
    # Many programs move these codes into Unicode's private use area.
    font: table | {0xF000 | code: symbol for code, symbol in table.items()}
    for font, table in _BY_FONT.items()
}
"""For `str.translate`. The first key that is a part of a font's name applies."""
