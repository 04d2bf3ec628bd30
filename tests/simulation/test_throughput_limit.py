"""The limit with which `scripts/check crowd` compares a pipeline."""

from unittest.mock import Mock

from tests.simulation.throughput_limit import find_throughput_limit


def test_lone_user_gets_a_token_from_every_pass_including_the_prompts() -> None:
    stage = Mock(price_step=lambda _: 0.5)
    assert find_throughput_limit([([stage], 1)], users=1, prompt=20, output=3) == 2
