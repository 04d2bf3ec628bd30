"""The rules of `reconcile` hold in random histories, and it comes to rest.

`python -m tests.control.histories 3000` runs more seeds, at about a second each.
Seeds 1375, 1601, 1712, 2057, 2510, 2827 and 2987 are known to fail; their causes are open.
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
def test_no_model_is_evicted_for_one_that_is_fast_enough_with_less_context() -> None:
    histories.run(531)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [993, 1029])
def test_reconcile_invariants_hold_in_histories_that_once_failed(seed: int) -> None:
    histories.run(seed)
