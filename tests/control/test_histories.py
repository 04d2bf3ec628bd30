"""The rules of `reconcile` hold in random histories, and it comes to rest.

`python -m tests.control.histories 3000` runs more seeds, at about a second each.
"""

import pytest

from tests.control import histories
from tests.support.markers import extended_except

KNOWN_FAILURES = {
    3118: "a partition heals, and an absent pin takes its memory from a running request",
    3523: "a model on demand moves to a faster machine during a request, and displaces another",
    3967: "a model on demand is said to lack the context that it has lent",
    4043: "a duplicate from a partition resumes as a replica that no queue asks for",
    5088: "one of two pins gives up its lost context only after two hours",
    5478: "a pin moves to a faster machine, and evicts a model that would fit beside it",
}
"""The seeds that are known to fail, each with its reason. All have several models. Such a seed is
worth a further rule only if a request hangs, a plan is invalid, or a cluster with one model is
affected."""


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


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(seed, marks=pytest.mark.xfail(reason=why, raises=AssertionError, strict=True))
        for seed, why in KNOWN_FAILURES.items()
    ],
)
def test_reconcile_invariants_in_histories_that_are_known_to_fail(seed: int) -> None:
    histories.run(seed)
