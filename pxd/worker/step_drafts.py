"""Passes the accepted tokens of a step to the MTP head, and adds its drafts to the results."""

from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import cast

from pxd.executors.protocol import (
    StepSample,
    TokenWithDrafts,
    TokenWithLogprobs,
    get_token_id,
)
from pxd.wire import Step
from pxd.worker.mtp import Drafter, DraftRequest
from pxd.worker.request_state import RequestState
from pxd.worker.runner import ForwardOutput, ModelRunner


def run_mtp(
    runner: ModelRunner,
    mtp: Drafter,
    step: Step,
    states: Mapping[int, RequestState],
    output: ForwardOutput,
    results: list[StepSample],
) -> None:
    """Show the MTP head the step's rows, and add its draft tokens to `results`, or defer them."""
    if output.mtp_hidden is None:
        return
    requests = _feed_mtp(runner, mtp, step, states, output, results)
    if not requests or not step.num_mtp_tokens:
        return
    if step.keeps_drafts:
        mtp.defer(list(requests.values()), step.num_mtp_tokens)
        return
    all_drafts = mtp.draft_timed(list(requests.values()), step.num_mtp_tokens)
    for index, drafts in zip(requests, all_drafts, strict=True):
        results[index] = TokenWithDrafts(cast(int | TokenWithLogprobs, results[index]), drafts)


def _feed_mtp(
    runner: ModelRunner,
    mtp: Drafter,
    step: Step,
    states: Mapping[int, RequestState],
    output: ForwardOutput,
    results: Sequence[StepSample],
) -> dict[int, DraftRequest]:
    """Add each row's accepted tokens. Return what to draft after, by its index in `results`.

    A row [token, draft1, draft2] has three results. If only draft1 is accepted, the MTP head
    sees [token, draft1], and drafts what follows the second result.
    """
    [hidden] = runner.ops.to_numpy(runner.ops.float32(output.mtp_hidden))
    # The ids come from another node, and one out of range would read out of bounds.
    tokens = [token % runner.config.vocab_size for token in step.token_ids]
    requests = {}
    starts = accumulate((row.num_tokens for row in step.rows), initial=0)
    first_results = accumulate((row.num_samples for row in step.rows), initial=0)
    for row, start, first_result in zip(step.rows, starts, first_results, strict=False):
        state = states[row.request_id]
        if row.request_id in step.mtp_skipped_ids or state.sampling is None:
            continue
        end = start + row.num_tokens
        first_draft = end - state.num_draft_tokens
        num_accepted = _count_accepted(tokens[first_draft:end], results[first_result:])
        accepted = slice(start, first_draft + num_accepted)
        mtp.add(row, tokens[accepted], hidden[accepted])
        index = first_result + num_accepted
        token = get_token_id(results[index]) if row.num_samples else None
        if token is not None:
            requests[index] = DraftRequest(row.request_id, token, state.sampling.params)
    return requests


def _count_accepted(draft_tokens: Sequence[int], samples: Sequence[StepSample]) -> int:
    """Count the leading draft tokens that equal what the model has sampled in their place."""
    num_accepted = 0
    for draft_token, sample in zip(draft_tokens, samples, strict=False):
        if draft_token != get_token_id(sample):
            break
        num_accepted += 1
    return num_accepted
