import random

import pytest

from pxd.server_events import EventParser, EventTooLong

STREAM = (
    b": waiting: the model loads\n\n"
    b'event: delta\r\ndata:{"text": "a: b"}\r\n\r\n'
    b"data:\n\ndata: [DONE]\n\ndata: cut off"
)
FIELDS = [
    (b"", b"waiting: the model loads"),
    (b"event", b"delta"),
    (b"data", b'{"text": "a: b"}'),
    (b"data", b"[DONE]"),
]


def test_fields_do_not_depend_on_where_the_stream_is_cut():
    for seed in range(50):
        cuts = sorted(random.Random(seed).choices(range(len(STREAM)), k=seed))
        pieces = (STREAM[a:b] for a, b in zip([0, *cuts], [*cuts, None], strict=True))
        parser = EventParser(100)
        assert [field for piece in pieces for field in parser.feed(piece)] == FIELDS


def test_an_endless_line_is_refused():
    parser = EventParser(100)
    assert not list(parser.feed(b"x" * 100))
    with pytest.raises(EventTooLong, match="more than 100 bytes"):
        list(parser.feed(b"x"))
