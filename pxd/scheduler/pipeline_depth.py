"""Decides how many steps a pipeline has in flight.

With too few steps in flight, stages idle. With too many, steps queue up in front of a stage, and a
decode waits behind prefill chunks that could have been sent later. One step per stage is right for
decodes, whose hidden states cross a link in next to no time. A prefill chunk spends a good part of
its round trip on the links, so more steps are needed to keep the stages busy meanwhile.

This is the bandwidth-delay product of a sliding window: the round trip of a step, divided by the
time that the slowest stage or link needs for it.

Example: there are four stages, and a chunk takes as long on a link as in a stage. Its round trip
has four stages and three links, so seven chunks are in flight.
"""

from collections.abc import Collection

from pxd.scheduler.batch import PlannedStep
from pxd.scheduler.scheduler_config import SchedulerConfig


def has_room_for_step(
    in_flight: Collection[PlannedStep], config: SchedulerConfig, *, is_decoding: bool
) -> bool:
    """Whether the stages need another step beside those `in_flight`.

    No step can overtake another, so the step with the most prefill work sets the pace.

    Args:
        is_decoding: Whether any request decodes. Its next token has to wait behind every step, so
            the depth is then rounded to the nearest number of steps. Otherwise only throughput
            matters: the depth is rounded up, and a smaller chunk counts as a fraction of a step.
    """
    prefills = [step for step in in_flight if step.prompt_work]
    if not prefills or config.stages == 1:
        return len(in_flight) < config.max_in_flight
    cost = config.pass_cost
    works = [cost.overhead + cost.work(step.rows) for step in prefills]
    most_work = max(works)
    # These times are multiples of the time that a stage needs for the step with the most work.
    link_time = cost.link * len(prefills[works.index(most_work)].tokens) / most_work
    round_trip = config.max_in_flight + (config.stages - 1) * link_time
    depth = max(config.max_in_flight, round_trip / max(1, link_time))
    if is_decoding:
        return depth - len(in_flight) > 0.5
    return depth > len(in_flight) - len(prefills) + sum(works) / most_work
