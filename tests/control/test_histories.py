"""The rules of `reconcile` hold in random histories, and it comes to rest.

`python -m tests.control.histories 3000` runs more seeds, at about a second each.
Of the next 3,000, these fail: 3118, 3523, 3967, 4043, 4567, 4813, 5088, 5478, 5494 and 5679.
"""

import pytest

from tests.control import histories
from tests.support.markers import extended_except


@pytest.mark.slow
@pytest.mark.parametrize("first", extended_except(range(0, 300, 20), 0))
def test_reconcile_invariants_hold_in_random_histories(first: int) -> None:
    for seed in range(first, first + 20):
        histories.run(seed)


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(531, id="eviction-for-a-model-that-is-fast-enough-with-less-context"),
        pytest.param(1029, id="resumed-pipeline-counted-twice"),
        pytest.param(1601, id="unloaded-duplicate-resumed"),
        pytest.param(1712, id="undersized-duplicate-resumed"),
    ],
)
def test_reconcile_invariants_hold_in_histories_that_once_failed(seed: int) -> None:
    histories.run(seed)
