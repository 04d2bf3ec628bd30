from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.simulated_card.card import SimulatedCard, skip_without_card


@pytest.fixture
def card(tmp_path: Path) -> Iterator[SimulatedCard]:
    """A simulated card that computes, which llama.cpp uses during the test."""
    skip_without_card()
    simulated = SimulatedCard(tmp_path / "card")
    with simulated.plugged_in():
        yield simulated
