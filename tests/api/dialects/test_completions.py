"""POST /v1/completions as the openai client sees it."""

import openai

from pxd.serving.requests.generation import Delta, ScoredPiece, TokenLogprobs
from tests.api.fakes import LiveServer


def test_prompt_list_returns_one_choice_per_prompt(
    server: LiveServer, client: openai.OpenAI
) -> None:
    completion = client.completions.create(model="demo", prompt=["one two", "three"], max_tokens=5)
    assert [choice.text for choice in completion.choices] == ["one two", "three"]
    assert [prompt for _, prompt, _ in server.daemon.ingress.calls] == ["one two", "three"]


def test_echo_streams_the_prompt_with_the_completion(client: openai.OpenAI) -> None:
    parts = client.completions.create(model="demo", prompt="one", echo=True, stream=True)
    assert "".join(part.choices[0].text for part in parts) == "oneone"


def test_prompt_accepts_token_ids(server: LiveServer, client: openai.OpenAI) -> None:
    client.completions.create(model="demo", prompt=[5, 6])
    client.completions.create(model="demo", prompt=[[5], [6, 7]])
    assert [prompt for _, prompt, _ in server.daemon.ingress.calls] == [(5, 6), (5,), (6, 7)]


def test_echo_with_logprobs_includes_prompt_logprobs(
    server: LiveServer, client: openai.OpenAI
) -> None:
    """As lm-eval reads it: null for the first token, and the likeliest one's is the greatest."""
    half = (ScoredPiece(b"\xc3", -0.5), ScoredPiece(b"\xe2", -2.0))
    scored = [
        TokenLogprobs(ScoredPiece(b"a", None), ()),
        TokenLogprobs(ScoredPiece(b"\xc3", -0.5), half),
        TokenLogprobs(ScoredPiece(b"\xbc", -1.0), (ScoredPiece(b"b", -0.1),)),
    ]
    last = TokenLogprobs(ScoredPiece(b"c", -3.0), (ScoredPiece(b"c", -3.0),))
    for most, texts, offsets in ((1, "aüc", [0, 1, 1, 2]), (0, "aü", [0, 1, 1])):
        server.daemon.ingress.scripts.append([Delta("c", 1, "length", (last,))])
        server.daemon.ingress.prompt_logprobs = scored
        [choice] = client.completions.create(
            model="demo", prompt="aü", max_tokens=most, logprobs=2, echo=True
        ).choices
        assert choice.text == texts
        assert choice.logprobs.token_logprobs == [None, -0.5, -1.0, -3.0][: len(offsets)]
        halves = {r"bytes:\xc3": -0.5, r"bytes:\xe2": -2.0}
        assert choice.logprobs.top_logprobs[:2] == [None, halves]
        assert choice.logprobs.text_offset == offsets
    assert server.daemon.ingress.calls[0][2].score_prompt


def test_logprobs_have_tokens_top_logprobs_and_text_offsets(
    server: LiveServer, client: openai.OpenAI
) -> None:
    scored = TokenLogprobs(ScoredPiece(b"a", -0.5), (ScoredPiece(b"b", -1.0),))
    server.daemon.ingress.scripts.append([Delta("a", 1, "length", (scored,))])
    completion = client.completions.create(model="demo", prompt="x", max_tokens=1, logprobs=1)
    logprobs = completion.choices[0].logprobs
    assert (logprobs.tokens, logprobs.token_logprobs) == (["a"], [-0.5])
    assert (logprobs.top_logprobs, logprobs.text_offset) == ([{"a": -0.5, "b": -1.0}], [0])
