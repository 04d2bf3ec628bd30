"""The rules of `reconcile` hold in random histories, and it comes to rest."""

import pytest

from tests.control import histories
from tests.support.markers import extended_except


@pytest.mark.slow
@pytest.mark.parametrize("first", extended_except(range(0, 3000, 20), 0))
def test_the_rules_hold(first: int) -> None:
    for seed in range(first, first + 20):
        histories.run(seed)


@pytest.mark.parametrize("seed", [459, 630])
def test_an_idle_model_that_one_side_waited_for_displaces_no_busy_one(seed: int) -> None:
    histories.run(seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [230, 233, 246])
def test_other_models_do_not_disturb_the_wait_for_a_machine(seed: int) -> None:
    histories.run(seed)
