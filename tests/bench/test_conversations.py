import json
from itertools import islice
from pathlib import Path

import pytest

from pxd.bench.conversations import BadConversations, read_conversations, replay

HI = {"role": "user", "content": "Hi"}
SHAREGPT = {"conversations": [{"from": "human", "value": "Hi"}, {"from": "gpt", "value": "Ho"}]}
ENTRIES = [
    {"messages": [HI, {"role": "assistant", "content": "Ho"}], "max_tokens": 7},
    {"custom_id": "1", "body": {"messages": [HI]}},
    {"conversations": [{"from": "gpt", "value": "Ho"}]},
    {"prompt": "Hi"},
    SHAREGPT,
]


@pytest.mark.parametrize(
    "content", [json.dumps(ENTRIES, indent=1), "\n\n".join(map(json.dumps, ENTRIES))]
)
def test_read_conversations_parses_every_file_format_alike(content: str, tmp_path: Path) -> None:
    (file := tmp_path / "chats").write_text(content)
    free, fixed = read_conversations(file, None, 9), read_conversations(file, 5, 9)
    assert [each.messages for each in free] == [[HI]] * 4
    assert [(each.max_tokens, each.ignore_eos) for each in free[:2]] == [(7, False), (9, False)]
    assert {(each.max_tokens, each.ignore_eos) for each in fixed} == {(5, True)}
    first, last, again = (each.cache_salt for each in list(islice(replay(free), 2, 5)))
    assert first == last != again


@pytest.mark.parametrize(
    ("content", "why"),
    [
        (b"", "has no conversation"),
        (b'{"prompt": "Hi"}\n{"text": "Hi"}', "line 2: it has no `messages`"),
        (b'[{"prompt": "Hi"}, 3]', "entry 2: Expected `object`"),
        (b'{"prompt": "Hi", "max_tokens": 0}', "max_tokens"),
        (b"\xff\xfe", "line 1"),
    ],
)
def test_read_conversations_error_names_the_bad_line_or_entry(
    content: bytes, why: str, tmp_path: Path
) -> None:
    (file := tmp_path / "chats").write_bytes(content)
    with pytest.raises(BadConversations, match=why):
        read_conversations(file, None, 9)
