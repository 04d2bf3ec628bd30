"""The throughput that a perfect scheduler would get out of a pipeline's own layers and slots.

How busy the engines are says little, since small or unequal batches keep them busy too. So a crowd
is compared with this limit instead. Prompts run in the cheapest large passes, all requests decode
in the best number of equal batches, and changing between the two costs nothing. In
fact, each change leaves the stages idle for the round trip of a chunk.

It is a limit for schedulers that alternate between prompts and decodes, and no strict upper bound.
It ignores that decodes can share a prompt's pass, or use a stage that a prompt leaves idle. On the
other hand, it prices all chunks like a prompt's first, which is too little for long prompts.
"""

from collections.abc import Sequence

from pxd.scheduler.scheduler_config import MAX_STEP_TOKENS
from pxd.wire import Row
from tests.simulation.executor import Executor


def find_throughput_limit(
    pipelines: Sequence[tuple[Sequence[Executor], int]], users: int, prompt: int, output: int
) -> float:
    """Return the most output tokens per second, with the best division of users among replicas.

    Args:
        pipelines: The stages of each replica in order, and the requests that it can run at once.
        users: How many requests are open at any time.
        prompt: The tokens of a request's prompt.
        output: The tokens of its response.
    """
    best = [0.0] * (users + 1)  # by the number of users on the replicas so far
    for stages, slots in pipelines:
        rates = [0.0] + [
            output / _time_request(stages, running, prompt, output)
            for running in range(1, min(users, slots) + 1)
        ]
        best = [
            max(rate + best[total - own] for own, rate in enumerate(rates[: total + 1]))
            for total in range(users + 1)
        ]
    return best[users]


def _time_request(stages: Sequence[Executor], running: int, prompt: int, output: int) -> float:
    """Return the least seconds of the pipeline that a request takes, while `running` run."""
    chunk = min(prompt, MAX_STEP_TOKENS)
    prefill_s = min(
        max(stage.price_step([Row(0, 0, chunk, 0)] * count) for stage in stages) / count
        for count in range(1, min(running, MAX_STEP_TOKENS // chunk) + 1)
    )
    round_s = min(
        _time_decode_round(stages, running, num_steps, prompt + output // 2)
        for num_steps in range(1, running + 1)
    )
    num_decodes = output - 1  # The prompt's pass can sample the first token.
    compute_s = prefill_s * prompt / chunk + round_s * num_decodes / running
    link_s = (prompt + num_decodes) * stages[0].machine.hidden_state_s if len(stages) > 1 else 0
    return max(compute_s, link_s)


def _time_decode_round(
    stages: Sequence[Executor], running: int, num_steps: int, position: int
) -> float:
    """Return the seconds in which each request gets a token, in `num_steps` equal batches. That is
    the busiest stage's time for all batches, but at least the round trip of the largest."""
    size, num_larger = divmod(running, num_steps)
    batches = [[Row(0, position, 1, 1)] * (size + (n < num_larger)) for n in range(num_steps)]
    busiest_s = max(sum(map(stage.price_step, batches)) for stage in stages)
    round_trip_s = sum(stage.price_step(batches[0]) for stage in stages)
    if len(stages) > 1:
        machine = stages[0].machine
        round_trip_s += len(stages) * 2 * machine.latency_s
        round_trip_s += (len(stages) - 1) * len(batches[0]) * machine.hidden_state_s
    return max(busiest_s, round_trip_s)
