from hypothesis import given
from hypothesis import strategies as st

from pxd.scheduler.prompt_lookup import MIN_MATCH, PromptLookup


def test_propose_returns_tokens_that_followed_earlier_suffix_match() -> None:
    assert PromptLookup().propose([1, 2, 3, 4, 5, 9, 1, 2], 3) == [3, 4, 5]
    assert PromptLookup().propose([1, 2, 3, 4, 5], 4) == []
    assert PromptLookup().propose([], 4) == []


def test_propose_extends_a_periodic_pattern() -> None:
    assert PromptLookup().propose([8, 1, 2, 1, 2], 4) == [1, 2, 1, 2]


def test_propose_finds_match_200k_tokens_back() -> None:
    assert PromptLookup().propose([1, 2, 3, *range(10, 200_000), 1, 2], 1) == [3]


def test_tokens_that_were_generated_without_speculation_are_searched_too() -> None:
    lookup = PromptLookup()
    lookup.propose([1, 2, 3], 2)
    assert lookup.propose([1, 2, 3, *range(10, 5000), 70, 71], 2) == [72, 73]


def test_propose_resumes_copied_passage_after_one_changed_token() -> None:
    lookup, original = PromptLookup(), list(range(100, 140))
    tokens = [*original, 121, 5, 6, *original[:20]]
    assert lookup.propose(tokens, 2) == [120, 121]
    assert lookup.propose([*tokens, 7, 121], 2) == [122, 123]


def test_a_longer_match_wins_over_a_later_one() -> None:
    assert PromptLookup().propose([1, 2, 3, 70, 8, 2, 3, 80, 1, 2, 3], 1) == [70]


@given(st.lists(st.integers(0, 3), max_size=60), st.integers(1, 4), st.data())
def test_draft_tokens_continue_a_longest_match(tokens: list[int], most: int, data) -> None:
    lookup = PromptLookup()
    lookup.propose(tokens[: data.draw(st.integers(0, len(tokens)))], most)
    proposed = lookup.propose(tokens, most)
    matches = [
        (length, place)
        for length in range(1, len(tokens))
        for place in range(length, len(tokens))
        if tokens[place - length : place] == tokens[-length:]
    ]
    longest = max(matches, default=(0, 0))[0]
    assert proposed or longest < MIN_MATCH
    if proposed:
        text, enough = tokens + proposed, min(longest, 8)
        assert any(text[at : at + most] == proposed for size, at in matches if size >= enough)


def test_acceptance_rates_are_learnt_from_the_output_alone() -> None:
    def rates(output: list[int]) -> list[float]:
        lookup = PromptLookup()
        lookup.propose([1, 2, 3], 4)
        assert lookup.propose([1, 2, 3, *output, 1, 2], 4)
        return lookup.acceptance_rates(20)

    assert rates([]) == sorted(rates([]))
    assert rates([token for other in range(10, 50) for token in (1, 2, other)])[0] < 0.1
