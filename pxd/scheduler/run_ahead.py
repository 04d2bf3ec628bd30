"""Decides whether the next step is sent before the one in flight has returned.

A GPU decodes in a few milliseconds, and would then idle while its tokens go to the scheduler and
the next step comes back. So a model in one stage gets a step *ahead*, as with vLLM's asynchronous
scheduling. A decode's token is not known yet, so the step has a *placeholder*, which the engine
replaces with the request's last sample. If that sample has ended the request, it skips the row.

A split model's first stage never sees a sample. So its head holds the step, and fills it in the
moment that the tokens arrive, before any other work (`placeholders.py`).

With a drafter, the next row's position depends on how many drafts were accepted. So the last stage
replies before it drafts, and *keeps* the drafts. The scheduler plans the next step meanwhile, with
placeholders for them, and learns them with that step's samples. Again, a split model's head holds
that step until the drafts arrive. That would stall other steps, so it is only for a lone request.

No token is guessed, so no step is ever undone, and the output stays the same. Wherever the next
step could depend on the outcome of the one in flight in another way, the scheduler waits for that.
"""

from collections.abc import Collection

from pxd.scheduler.batch import PlannedStep
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.request_pool import RequestPool

STEP_GAP_S = 0.7e-3
ROW_GAP_S = 40e-6
"""How long a device waits for a scheduler that is not ahead: for each step, and for each row."""
MIN_GAIN = 0.05
"""A step ahead delays a new prompt, and some drafts, by one step. It must save this share of it."""


def is_worth_running_ahead(step_s: float, num_running: int) -> bool:
    """Whether it pays on a device that takes `step_s` to decode one request."""
    return STEP_GAP_S + num_running * ROW_GAP_S >= MIN_GAIN * step_s


def can_run_ahead(in_flight: Collection[PlannedStep], requests: RequestPool) -> bool:
    """Whether the next step can be planned without the outcome of the one `in_flight`."""
    if len(in_flight) != 1:
        return False
    [step] = in_flight
    # How many drafts are accepted, and what the drafter proposes next, decides the next rows.
    if step.num_mtp_tokens or {row.num_samples for row in step.rows} not in ({1}, {0, 1}):
        return False
    running = requests.running.values()
    # No step can pass one that is held, so that must have nothing else to wait for.
    is_all_in_step = len(step.rows) == len(running) and all(seq.can_decode_ahead for seq in running)
    if requests.config.stages > 1 and (requests.waiting or not is_all_in_step):
        return False
    # The time of a chunk, or of a background step, decides whose turn is next.
    if step.prompt_work and any(sequence.num_prompt_left for sequence in running):
        return False
    num_background = sum(sequence.is_background for sequence in running)
    if num_background and (num_background < len(running) or requests.waiting.foreground):
        return False

    kv_cache = requests.kv_cache
    num_new_blocks = 0
    for sequence in running:
        num_new_blocks += sequence.num_sent == len(sequence.blocks) * BLOCK_TOKENS
        # A checkpoint is named by a hash of its tokens.
        if sequence.is_awaiting_token and kv_cache.checkpoints.may_save_next(sequence):
            return False
    # Only a request without a row in flight can be preempted.
    return num_new_blocks <= kv_cache.pool.num_free and not requests.awaits_preemption()
