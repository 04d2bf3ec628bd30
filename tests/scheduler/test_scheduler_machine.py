"""The scheduler and its blocks under any order of events: nothing is lost, leaked or used twice."""

import pytest

from pxd.scheduler import pipeline_depth
from tests.scheduler.state_machine import SchedulerMachine


@pytest.fixture(autouse=True)
def keep_chunks_apart_from_any_response(monkeypatch):
    """A random history hardly ever has as many responses as that takes."""
    monkeypatch.setattr(pipeline_depth, "MIN_RESPONSES_APART", 1)


TestSchedulerMachine = SchedulerMachine.TestCase
