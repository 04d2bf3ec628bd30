"""An answer in pieces against the whole of it."""

from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from pxd.chat.reasoning import THINK
from pxd.models.config import RequestDefaults
from pxd.serving.requests.generation import Generation, Message, Tool
from pxd.serving.requests.ingress import _adapt_vocabulary
from pxd.serving.requests.outputs.output_text import OutputText
from pxd.serving.requests.outputs.stop_strings import StopMatcher
from pxd.wire import Logprobs
from tests.chat.tokenization.vocabularies import BYTE_LEVEL, vocabulary_of

VOCABULARY = vocabulary_of(BYTE_LEVEL)
NAMES = {VOCABULARY.piece(token): token for token in reversed(range(256))}
letters = st.text("ab🙂🙃é", max_size=12)
# Few letters, so that beginnings of stop strings are frequent.
texts = st.text("ab\n", max_size=30)
stops = st.lists(st.text("ab\n", max_size=4), max_size=3)


def cut(text: str, at: list[int]) -> list[str]:
    places = sorted({0, len(text), *(place % (len(text) + 1) for place in at)})
    return [text[a:b] for a, b in pairwise(places)]


def naive(text: str, stop: list[str]) -> tuple[str, bool]:
    """Everything before the place where the earliest stop string begins."""
    places = [place for s in stop if s and (place := text.find(s)) >= 0]
    return (text[: min(places)], True) if places else (text, False)


@settings(deadline=None)
@given(texts, stops, st.lists(st.integers(0, 99), max_size=8))
def test_stop_matcher_output_is_independent_of_chunking(
    text: str, stop: list[str], places: list[int]
) -> None:
    matcher = StopMatcher(stop)
    seen, stopped = "", False
    for piece in cut(text, places):
        certain, stopped = matcher.add(piece)
        seen += certain
        if stopped:
            break
    expected, _ = naive(text, stop)
    # A stop string may be complete only behind a longer one that is still open at the end.
    assert seen + ("" if stopped else matcher.finish()) == expected


@settings(deadline=None)
@given(texts, stops)
def test_stop_matcher_buffers_only_possible_stop_string_prefixes(
    text: str, stop: list[str]
) -> None:
    matcher = StopMatcher(stop)
    certain, stopped = matcher.add(text)
    held = text[len(certain) :]
    if not stopped:
        assert not held or any(s.startswith(held[: len(s)]) and s for s in stop)


def test_text_after_a_stop_string_is_dropped() -> None:
    matcher = StopMatcher(["END"])
    assert matcher.add("one E") == ("one ", False)
    assert matcher.add("ND two") == ("", True)
    assert matcher.add("three") == ("", True)
    assert matcher.finish() == ""


def test_stop_matcher_ignores_empty_stop_string() -> None:
    matcher = StopMatcher([""])
    assert matcher.add("abc") == ("abc", False)
    assert matcher.finish() == ""


@given(
    letters,
    st.lists(st.text("ab🙂🙃é", min_size=1, max_size=3), max_size=2),
    st.lists(st.integers(0, 40), max_size=8),
)
def test_delta_text_and_logprobs_cover_exactly_the_text_before_stop(
    text: str, stops: list[str], places: list[int]
) -> None:
    tokens = [NAMES[bytes([byte])] for byte in text.encode()]
    answer = OutputText(VOCABULARY, stops, ())
    cuts = sorted({0, len(tokens), *(place % (len(tokens) + 1) for place in places)})
    deltas = []
    for begin, end in pairwise([0, *cuts] if len(cuts) == 1 else cuts):
        scores = [Logprobs(-float(place)) for place in range(begin, end)]
        finish = "length" if end == len(tokens) else None
        deltas.extend(answer.add(tokens[begin:end], scores, finish))
        if deltas[-1].finish is not None:
            break
    expected, stopped = naive(text, stops)
    assert "".join(delta.text for delta in deltas) == expected
    assert not stopped or deltas[-1].finish in ("stop", "length")
    assert stopped or deltas[-1].finish == "length"
    given = [entry.token for delta in deltas for entry in delta.logprobs]
    assert b"".join(scored.piece for scored in given).decode() == expected
    assert [-scored.logprob for scored in given] == list(range(len(given)))
    sent = 0
    for delta in deltas:
        sent += len(delta.text.encode())
        assert sum(len(entry.token.piece) for entry in delta.logprobs) <= sent
        assert delta.finish or len(delta.token_ids) == len(delta.logprobs)
    num_tokens = sum(delta.tokens for delta in deltas)
    assert [token for delta in deltas for token in delta.token_ids] == tokens[:num_tokens]


def test_tokens_behind_a_stop_string_are_not_counted() -> None:
    tokens = [NAMES[bytes([byte])] for byte in b"abaaa"]
    [delta] = OutputText(VOCABULARY, ["b"], ()).add(tokens, (), None)
    assert (delta.text, delta.tokens) == ("a", 2)


def test_output_text_separates_tool_calls_from_content() -> None:
    text = 'So.\n<tool_call>{"name": "f", "arguments": {"a": 1}}</tool_call>'
    tokens = [NAMES[bytes([byte])] for byte in text.encode()]
    answer = OutputText(VOCABULARY, (), (), [Tool("f")])
    deltas = run_in_pieces(answer, tokens, 1)
    assert "".join(delta.text for delta in deltas) == "So."
    [call] = [call for delta in deltas for call in delta.calls]
    assert (call.index, call.name, call.arguments) == (0, "f", '{"a": 1}')


def test_a_stop_string_inside_a_partial_match_counts_when_the_text_ends() -> None:
    matcher = StopMatcher(["abcd", "bc"])
    assert matcher.add("abc") == ("", False)
    assert matcher.finish() == "a"
    assert matcher.matched_stop == "bc"


THINKER = replace(
    VOCABULARY, markers=THINK, defaults=RequestDefaults(stop=("<turn>",)), stops=("User:",)
)


def tokenize(text):
    return [NAMES[bytes([byte])] for byte in text.encode()]


@pytest.mark.parametrize("size", [1, 3, 100])
@pytest.mark.parametrize(
    ("prompt", "output", "stop", "expected"),
    [
        ("<think>\n", "a\nb\n</think>\n\nc\nd", "\n", ("a\nb", "c", "\n")),
        ("", "\n<think>a END b</think>c END d", "END", ("a END b", "c ", "END")),
        ("", "<think>a</think>b", "<", ("a", "b", "")),
        ("", "<b>", "<", ("", "", "<")),
        ("", "<thi", "th", ("", "<", "th")),
        ("", "a\nb", "\n", ("", "a", "\n")),
        ("<think>", "a END <", "END", ("a END <", "", "")),
        ("<think>", "a<turn>b", "<turn>", ("a", "", "<turn>")),
        ("<think>", "aUser:b", "END", ("a", "", "User:")),
    ],
)
def test_only_the_models_own_stop_strings_end_reasoning(prompt, output, stop, expected, size):
    answer = OutputText(THINKER, [stop], tokenize(prompt))
    tokens = tokenize(output)
    deltas = []
    for start in range(0, len(tokens), size):
        finish = "length" if start + size >= len(tokens) else None
        deltas.extend(answer.add(tokens[start : start + size], (), finish))
        if deltas[-1].finish:
            break
    reasoning = "".join(delta.reasoning for delta in deltas)
    assert (reasoning, "".join(delta.text for delta in deltas), deltas[-1].stopped_by) == expected
    assert deltas[-1].finish == ("stop" if expected[2] else "length")


@pytest.mark.parametrize(
    ("last", "expected"),
    [
        (Message("assistant", "Its"), ("", " capital")),
        (Message("assistant", "", reasoning="Its"), (" capital", "")),
        (Message("assistant", ""), ("", "capital")),
        (Message("user", "Its"), ("", "capital")),
    ],
)
def test_only_a_continued_message_keeps_its_first_space(last, expected):
    chat = (Message("user", "France?"), last)
    vocabulary = _adapt_vocabulary(
        "m", replace(THINKER, strips_leading_space=True), Generation(), chat
    )
    [delta] = OutputText(vocabulary, (), ()).add(tokenize(" capital"), (), "stop")
    assert (delta.reasoning, delta.text) == expected


def run_in_pieces(answer, tokens, size):
    deltas = []
    for start in range(0, len(tokens), size):
        piece = tokens[start : start + size]
        finish = "stop" if start + size >= len(tokens) else None
        deltas.extend(answer.add(piece, [Logprobs(-1.0)] * len(piece), finish))
        if deltas[-1].finish:
            break
    return deltas


CALL = '<tool_call>{"name": "f", "arguments": {}}</tool_call>'
FRAGMENTS = ["<think>", "</think>", CALL, "<tool_call>", "END", "\n", " ", "a", "é🙂", "`", "<"]


@settings(deadline=None)
@given(st.lists(st.sampled_from(FRAGMENTS), min_size=1, max_size=8), st.integers(1, 9))
def test_logprobs_of_each_delta_spell_its_content(fragments, size):
    answer = OutputText(THINKER, ["END"], (), [Tool("f")])
    for delta in run_in_pieces(answer, tokenize("".join(fragments)), size):
        assert b"".join(entry.token.piece for entry in delta.logprobs).decode() == delta.text


@pytest.mark.parametrize("size", [1, 4, 100])
@pytest.mark.parametrize(
    ("output", "stop", "min_tokens", "expected"),
    [
        ("1,2,3,4", ",", 3, "1,2"),
        ("1,2,3,4", ",", 4, "1,2,3"),
        ("aENDb", "END", 3, "a"),
        ("aENDb", "END", 4, "aENDb"),
        ("<think>a</think>b,c,d", ",", 18, "b,c"),
        ("aUser:bUser:c", ",", 6, "aUser:b"),
        ("aUse,b", "U", 2, "aUse,b"),
    ],
)
def test_a_stop_string_counts_only_if_it_ends_after_min_tokens(
    output, stop, min_tokens, expected, size
):
    answer = OutputText(THINKER, [stop], (), min_tokens=min_tokens)
    deltas = run_in_pieces(answer, tokenize(output), size)
    assert "".join(delta.text for delta in deltas) == expected


@pytest.mark.parametrize("size", [1, 5, 200])
def test_counts_and_a_single_call_do_not_depend_on_how_many_tokens_arrive_at_once(size):
    kept = f"<think>abc</think>So.{CALL}"
    answer = OutputText(THINKER, (), (), [Tool("f")], one_call=True)
    deltas = run_in_pieces(answer, tokenize(f"{kept}More.{CALL}"), size)
    assert "".join(delta.text for delta in deltas) == "So."
    assert sum(delta.reasoning_tokens for delta in deltas) == 3
    assert (sum(delta.tokens for delta in deltas), deltas[-1].finish) == (len(kept), "stop")


def test_skipping_special_tokens_keeps_those_that_mark_reasoning_or_a_stop():
    pieces = [b"<think>", b"</think>", b"<pad>", b"<user>", b"a", b"b"]
    vocabulary = replace(VOCABULARY, pieces=pieces, control=(0, 1, 2, 3), markers=THINK)
    output = OutputText(vocabulary, ["<user>"], [], skip_special_tokens=True)
    [delta] = output.add([0, 4, 2, 1, 2, 5, 3, 4], [], None)
    assert (delta.reasoning, delta.text, delta.finish) == ("a", "b", "stop")
