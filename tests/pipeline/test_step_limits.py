"""A tenant's share of a step follows what decodes cost on the device."""

import pytest

from pxd.scheduler.scheduler_config import StepLimits
from pxd.scheduler.speculation_policy import DraftPrices
from tests.scheduler.eager_head import Head


@pytest.mark.parametrize(
    ("row_s", "num_rows"),
    [
        pytest.param(2e-3, 16, id="dear-rows"),
        pytest.param(1.1e-4, 37, id="half-speed"),
        pytest.param(1e-5, 64, id="cheap-rows"),
    ],
)
def test_a_chat_is_in_every_step_beside_as_many_rows_of_a_script_as_are_cheap(row_s, num_rows):
    prices = DraftPrices(step_s=tuple(0.0041 + row_s * rows for rows in range(32)))
    head = Head(blocks=200)
    head.timings.prices = prices
    for number in range(65):
        head.ask(number, [number + 10], 50, tenant="script" if number else "chat")
    head.turn()
    head.choose_limits = lambda own: StepLimits(max_tenant_decodes=own.max_tenant_decodes)
    for _ in range(3):
        head.turn()
    for _ in range(5):
        head.turn()
        [(step, _)] = head.in_flight
        request_ids = [row.request_id for row in step.rows]
        assert 0 in request_ids
        assert len(request_ids) == 1 + num_rows
    assert all(head.answers[number].tokens for number in range(65))
