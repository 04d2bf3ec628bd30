"""Decides how many steps a pipeline has in flight.

With too few steps in flight, stages idle. With too many, steps queue up in front of a stage, and a
decode waits behind prefill chunks that could have been sent later. One step per stage is right for
decodes, whose hidden states cross a link in next to no time. A prefill chunk spends a good part of
its round trip on the links, so more steps are needed to keep the stages busy meanwhile.

This is the bandwidth-delay product of a sliding window: the round trip of a step, divided by the
time that the slowest stage or link needs for it.

Example: there are four stages, and a chunk takes as long on a link as in a stage. Its round trip
has four stages and three links, so seven chunks are in flight.

Where a split model has several responses, and not even the smallest chunk would share their forward
pass (`passes.py`), chunks run *apart*: in steps of their own, which have a window of their own. One
stage can then decode while another computes a chunk, and a prompt starts without waiting for a step
to return.
"""

from collections.abc import Collection
from collections.abc import Sequence as Items
from typing import NamedTuple

from pxd.scheduler.batch import PlannedStep
from pxd.scheduler.passes import SharedPass
from pxd.scheduler.requests import Sequence
from pxd.scheduler.scheduler_config import SchedulerConfig
from pxd.wire import Row

MIN_RESPONSES_APART = 4
"""Beside fewer responses, such as an agent's subagents, chunks that run apart gain no throughput,
and a response often waits behind one more of them."""


class Room(NamedTuple):
    """What the next step may contain."""

    for_decodes: bool
    for_chunks: bool
    keeps_chunks_apart: bool = False  # If so, it has decodes or chunks, but not both.


def find_room(
    in_flight: Collection[PlannedStep],
    generating: Items[Sequence],
    config: SchedulerConfig,
    *,
    has_prompts: bool,
) -> Room:
    """Return what the stages need beside the steps `in_flight`.

    Args:
        generating: The requests that decode.
        has_prompts: Whether other requests run or wait.
    """
    if not generating:
        has_room = has_room_for_step(in_flight, config, is_decoding=False)
        return Room(has_room, has_room)
    others = [step for step in in_flight if not step.is_apart]
    has_room = has_room_for_step(others, config, is_decoding=True)
    if not has_prompts:
        return Room(has_room, has_room)
    chunks = [step for step in in_flight if step.is_apart or step.prompt_work]
    has_room_for_chunks = has_room_for_step(chunks, config, is_decoding=True)
    if _should_keep_chunks_apart(generating, config):
        return Room(has_room, has_room_for_chunks, keeps_chunks_apart=True)
    # Chunks that were sent apart may still be in flight.
    return Room(has_room, has_room and has_room_for_chunks)


def _should_keep_chunks_apart(generating: Items[Sequence], config: SchedulerConfig) -> bool:
    # Background responses must not lengthen the pauses of a few others.
    responses = [seq for seq in generating if not seq.is_background] or generating
    is_busy_split = config.stages > 1 and len(responses) >= MIN_RESPONSES_APART
    if not (is_busy_split and config.capabilities.attends_across_rows):
        return False
    cost = config.pass_cost
    decodes = [Row(0, seq.num_sent, 1, 1) for seq in responses[:: config.max_in_flight]]
    return not SharedPass(cost, decodes).is_cheaper_for(Row(0, 0, cost.min_chunk(0), 0))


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
