"""The rules of `reconcile` hold in random histories, and it comes to rest.

`python -m tests.control.histories 3000` runs more seeds, at about a second each.
"""

import json
from pathlib import Path

import pytest

from tests.control import histories
from tests.support.markers import extended_except

SAVED = sorted((Path(__file__).parent / "saved_histories").glob("*.json"))
"""The events of histories that once failed. Each file is named after what went wrong."""


@pytest.mark.slow
@pytest.mark.parametrize("first", extended_except(range(0, 300, 20), 0))
def test_reconcile_invariants_hold_in_random_histories(first: int) -> None:
    for seed in range(first, first + 20):
        histories.run(seed)


@pytest.mark.slow
@pytest.mark.parametrize("path", SAVED, ids=lambda path: path.stem)
def test_reconcile_invariants_hold_in_saved_histories(path: Path) -> None:
    histories.play(histories.History(), json.loads(path.read_text()))
