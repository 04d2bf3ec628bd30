"""A request's usage only grows, and ends at the tokens that any of its choices has computed."""

from hypothesis import given
from hypothesis import strategies as st

from pxd.admin.usage.files import Counts
from pxd.api.dialects.base import ApiRequest, Choice, count_usage
from pxd.api.routes.request_usage import RequestUsage
from pxd.serving.requests.generation import Generation

LENGTH = 10


@given(st.integers(1, 3), st.integers(1, 3), st.randoms())
def test_each_computed_token_counts_once_in_any_order(num_prompts, n, random):
    request = ApiRequest(model=None, prompts=("",) * num_prompts, generation=Generation(), n=n)
    usage = RequestUsage(request, counts_output=True)
    choices = [Choice(index, "m") for index in range(num_prompts * n)]
    computed = set()

    def run(choice):
        usage.on_start(choice)
        yield
        cached = random.randrange(LENGTH)
        choice.prompt_use.num_cached = cached
        choice.prompt_use.num_read = LENGTH
        computed.update((choice.index // n, position) for position in range(cached, LENGTH))
        yield
        usage.on_end(choice)

    running = [run(choice) for choice in choices]
    before = Counts()
    while running and random.random() > 0.03:  # The client may leave at any time.
        chosen = random.choice(running)
        if next(chosen, "ended"):
            running.remove(chosen)
        counts = usage.measure()
        assert counts.charged_tokens == len(computed)
        assert min((counts - before).all) >= 0
        before = counts
    usage.close()
    assert min((usage.measure() - before).all) >= 0
    assert usage.measure() == count_usage(choices, n)
