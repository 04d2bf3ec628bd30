"""Makes a scheduler, and runs its requests to their end."""

from collections import deque

from pxd.scheduler.scheduler import Scheduler
from pxd.wire import SampledToken
from tests.scheduler.configs import scheduler_config
from tests.scheduler.pipeline import LimitedScheduler, Pipeline


def make(kv_tokens: int = 10_000, in_flight: int = 1, **options: object) -> LimitedScheduler:
    config = scheduler_config(kv_tokens=kv_tokens, max_in_flight=in_flight, **options)
    return LimitedScheduler(config)


def pool(scheduler: Scheduler):
    return scheduler.kv_cache.pool


def drain(scheduler: Scheduler, pipeline: Pipeline) -> dict[int, list[int]]:
    """Run to the end with the oldest step finishing first; return each request's answer."""
    answers: dict[int, list[int]] = {}
    finished: dict[int, str] = {}
    flying: deque[tuple[int, list[SampledToken]]] = deque()
    while True:
        step = scheduler.schedule()
        if step is not None:
            flying.append((step.number, pipeline.run(step)))
            assert len(flying) <= scheduler.config.max_in_flight
            continue
        if not flying:
            assert not scheduler.request_ids
            assert not pipeline.open
            assert set(finished) == set(answers)
            assert pool(scheduler).num_used == 0
            return answers
        for result in scheduler.step_done(*flying.popleft()):
            assert result.request_id not in finished
            answers.setdefault(result.request_id, []).extend(result.tokens)
            if result.finish:
                finished[result.request_id] = result.finish
