"""Checks that a step fits the state of the engine before any of it runs."""

from collections.abc import Iterable, Mapping

import numpy as np

from pxd.executors.protocol import StepRejected
from pxd.executors.request_state import Request
from pxd.wire import MAX_SAMPLES, Buffer, Limits, Row, Step, scored_tokens

FRAME_BYTES = Limits().body


def check_rows(step: Step, requests: Mapping[int, Request]) -> dict[int, int]:
    """Return the lengths after the step. Raises `StepRejected` unless every row begins where its
    request ends, or at one of its guesses.

    `requests` are open, without those that the step releases. Each may have several consecutive
    rows, of which only the last may draw.
    """
    _check_new_requests(step, requests)
    expected = {number: request.length for number, request in requests.items()}
    expected |= {new_request.request: new_request.cached for new_request in step.new_requests}
    unknown = tuple({row.request for row in step.rows} - expected.keys())
    if unknown:
        raise StepRejected("unknown-request", f"requests {unknown} are not open", unknown)
    seen: set[int] = set()
    drawn: set[int] = set()
    for row in step.rows:
        place = expected[row.request]
        known = None if row.request in seen else requests.get(row.request)
        least = place
        if known is not None:
            least = 0 if known.drafts else place - known.num_draft_tokens
        if row.request in drawn or not least <= row.position <= place:
            raise StepRejected(
                "bad-step",
                f"request {row.request} has {place} positions, the step begins at {row.position}",
                (row.request,),
            )
        if row.num_samples > row.count:
            raise StepRejected(
                "bad-step",
                f"{row.num_samples} draws from {row.count} positions of request {row.request}",
                (row.request,),
            )
        expected[row.request] = row.position + row.count
        seen.add(row.request)
        if row.num_samples:
            drawn.add(row.request)
    num_samples = sum(row.num_samples for row in step.rows)
    if num_samples > MAX_SAMPLES:
        raise StepRejected("bad-step", f"{num_samples} draws in one step", requests_of(step.rows))
    return expected


def _check_new_requests(step: Step, requests: Mapping[int, Request]) -> None:
    opened = [new_request.request for new_request in step.new_requests]
    again = tuple({number for number in opened if number in requests or opened.count(number) > 1})
    if again:
        raise StepRejected("bad-step", f"requests {again} are opened twice", again)


def check_copies(step: Step, *, has_offload: bool) -> None:
    """Raises `StepRejected` for copies that this stage cannot even start."""
    for copy in filter(None, (step.store, step.load)):
        if not has_offload:
            raise StepRejected("bad-step", "this stage has no second KV tier")
        if len(copy.blocks) != len(copy.slots):
            raise StepRejected("bad-step", f"{len(copy.blocks)} blocks for {len(copy.slots)} slots")
    if step.store is not None and len(step.store.hashes) != len(step.store.slots):
        raise StepRejected("bad-step", "blocks to store without names")


def check_draft_tokens(step: Step, requests: Mapping[int, Request], *, can_rollback: bool) -> None:
    """Raises `StepRejected` for rows whose guesses could not be taken back, or whose draws depend
    on them. `can_rollback` says that positions can be taken back."""
    several = [row for row in step.rows if row.num_samples > 1]
    given = {
        new_request.request: len(scored_tokens(new_request.task))
        for new_request in step.new_requests
    }
    given |= {row.request: known.given for row in several if (known := requests.get(row.request))}
    rows = [row for row in several if row.num_draft_tokens(given[row.request])]
    drafting = any(new_request.drafts for new_request in step.new_requests)
    if (rows or drafting) and not can_rollback:
        raise StepRejected(
            "bad-step", "this model's caches cannot take guesses back", requests_of(tuple(rows))
        )
    samplings = {new_request.request: new_request.sampling for new_request in step.new_requests}
    for row in rows:
        known = requests.get(row.request)
        sampling = samplings.get(row.request)
        if known is not None and known.sampler is not None:
            sampling = known.sampler.params
        if sampling is not None and sampling.needs_history:
            raise StepRejected(
                "bad-step", "penalties and grammars cannot depend on guesses", (row.request,)
            )


def check_capacity(step: Step, lengths: Mapping[int, int], kv_tokens: int) -> None:
    """Raises `StepRejected` if the `lengths` after the step need more than `kv_tokens` positions in
    total."""
    total = sum(lengths.values())
    if total > kv_tokens:
        raise StepRejected(
            "bad-step",
            f"the step needs {total} positions of KV cache, but this stage has {kv_tokens}",
            requests_of(step.rows),
        )


def check_tokens(step: Step, body: Buffer, vocabulary: int) -> None:
    """Check the input of a first stage; a token id out of range would read memory out of bounds."""
    count = sum(row.count for row in step.rows)
    if step.tensor.dtype != "i32" or step.tensor.shape != (count,):
        raise StepRejected(
            "bad-step", f"expected {count} token ids, got {step.tensor}", requests_of(step.rows)
        )
    tokens = np.frombuffer(body, "<i4")
    place = 0
    for row in step.rows:
        chunk = tokens[place : place + row.count]
        place += row.count
        if chunk.min() < 0 or chunk.max() >= vocabulary:
            raise StepRejected(
                "bad-step",
                f"request {row.request} has token ids beyond the vocabulary of {vocabulary}",
                (row.request,),
            )


def check_output(step: Step, hidden_bytes: int) -> None:
    """Check that hidden states of `hidden_bytes` for each position fit into one frame."""
    size = sum(row.count for row in step.rows) * hidden_bytes
    if size > FRAME_BYTES:
        # The same helps as when memory is short: a smaller step.
        raise StepRejected(
            "out-of-memory",
            f"{size >> 20} MiB of hidden states are more than the {FRAME_BYTES >> 20} MiB that fit "
            "into one frame",
            requests_of(step.rows),
        )


def check_hidden(step: Step, body: Buffer, hidden_size: int) -> None:
    """Check the input of a later stage. `body` has the length that the step gives."""
    count = sum(row.count for row in step.rows)
    if step.tensor.dtype == "i32" or step.tensor.shape != (count, hidden_size):
        raise StepRejected(
            "bad-step",
            f"expected hidden states of shape ({count}, {hidden_size}), got {step.tensor}",
            requests_of(step.rows),
        )
    if step.tensor.quant is not None:
        scales = np.frombuffer(body, "<f4", count)
        if not (np.isfinite(scales) & (scales >= 0)).all():
            raise StepRejected(
                "bad-step",
                "hidden states with scales that are negative or not finite",
                requests_of(step.rows),
            )


def sample_positions(rows: Iterable[Row]) -> list[tuple[int, int]]:
    """Request and position of each drawn token, in the order of a `Sampled`."""
    return [
        (row.request, row.position + row.count - behind)
        for row in rows
        for behind in reversed(range(row.num_samples))
    ]


def requests_of(rows: tuple[Row, ...]) -> tuple[int, ...]:
    return tuple(dict.fromkeys(row.request for row in rows))
