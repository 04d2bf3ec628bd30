"""The smallest of the households that `scripts/households` simulates."""

import pytest

from tests.checks import netns
from tests.checks.households.__main__ import simulate
from tests.simulated_card.card import skip_without_card

pytestmark = [pytest.mark.slow, pytest.mark.extended]


def test_simulated_rtx_3060_household_has_no_problems() -> None:
    skip_without_card()
    if reason := netns.why_not():
        pytest.skip(reason)
    assert simulate("rtx-3060:64").problems == []
