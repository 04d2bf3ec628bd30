"""Checks a step before any of it runs, and its hidden states afterwards.

Steps come from other nodes, so nothing in them is trusted. Unless it says otherwise, a check that
fails raises `StepRejected`.

A step is one batch. Each of its rows has consecutive tokens of one request, from `position`
on, of which the last `num_samples` are followed by a sampled token. A row has several samples if it
ends with draft tokens, or if its request scores its prompt: asks for the logprobs of its tokens.
"""

from collections.abc import Iterable, Mapping

import numpy as np

from pxd.executors.protocol import StepRejected
from pxd.executors.step_errors import NotFinite
from pxd.framing import Limits
from pxd.wire import (
    MAX_SAMPLES,
    Buffer,
    DType,
    Row,
    Step,
    Tensor,
    are_spans_ordered,
    find_split_bidirectional_span,
)
from pxd.worker.batch_images import ImageEmbeddings
from pxd.worker.request_state import RequestState
from pxd.worker.runner import CacheSpec, RunnerConfig

FRAME_BYTES = Limits().body_bytes
_INFINITY_BITS = {"bf16": (2, 0x7F80), "f16": (2, 0x7C00), "f32": (4, 0x7F80_0000)}
"""By dtype, its size in bytes and the bits of infinity."""


def check_rows(step: Step, requests: Mapping[int, RequestState]) -> dict[int, int]:
    """Check that each row begins at its request's end, or at one of its draft tokens.

    `requests` are the open ones, without those that the step releases. Each may have several
    consecutive rows, of which only the last may sample.

    Returns the sequence lengths after the step. Raises `StepRejected`.
    """
    _check_new_requests(step, requests)
    seq_lens = {request_id: state.seq_len for request_id, state in requests.items()}
    seq_lens |= {new.request_id: new.num_cached_tokens for new in step.new_requests}
    rows = step.rows + step.final_rows
    restored = {restore.request_id: restore.position for restore in step.restores}
    unknown = tuple({row.request_id for row in rows}.union(restored) - seq_lens.keys())
    if unknown:
        raise StepRejected("unknown-request", f"requests {unknown} are not open", unknown)
    seen: set[int] = set()
    sampled: set[int] = set()
    seq_lens |= restored
    for row in rows:
        seq_len = seq_lens[row.request_id]
        min_position = seq_len
        # Only a request's first row may start early, to roll back draft tokens.
        state = None if row.request_id in seen else requests.get(row.request_id)
        if state is not None:
            min_position = seq_len - state.num_draft_tokens
        if row.request_id in sampled or not min_position <= row.position <= seq_len:
            raise StepRejected(
                "bad-step",
                f"request {row.request_id} has {seq_len} positions, "
                f"the step begins at {row.position}",
                (row.request_id,),
            )
        if row.num_samples > row.num_tokens:
            raise StepRejected(
                "bad-step",
                f"{row.num_samples} samples from {row.num_tokens} positions "
                f"of request {row.request_id}",
                (row.request_id,),
            )
        seq_lens[row.request_id] = row.position + row.num_tokens
        seen.add(row.request_id)
        if row.num_samples:
            sampled.add(row.request_id)
    num_samples = sum(row.num_samples for row in step.rows)
    if num_samples > MAX_SAMPLES:
        raise StepRejected(
            "bad-step", f"{num_samples} samples in one step", unique_request_ids(step.rows)
        )
    return seq_lens


def _check_new_requests(step: Step, requests: Mapping[int, RequestState]) -> None:
    opened = [new_request.request_id for new_request in step.new_requests]
    duplicates = tuple(
        {
            request_id
            for request_id in opened
            if request_id in requests or opened.count(request_id) > 1
        }
    )
    if duplicates:
        raise StepRejected("bad-step", f"requests {duplicates} are opened twice", duplicates)


def check_copies(step: Step, *, has_offload: bool) -> None:
    """Check that this stage can start the step's offloading copies."""
    for copy in filter(None, (step.store, step.load)):
        if not has_offload:
            raise StepRejected("bad-step", "this stage has no KV offloading")
        if len(copy.blocks) != len(copy.slots):
            raise StepRejected("bad-step", f"{len(copy.blocks)} blocks for {len(copy.slots)} slots")
        if len(copy.hashes) != len(copy.slots):
            raise StepRejected("bad-step", "blocks to copy without hashes")


def check_draft_tokens(step: Step, requests: Mapping[int, RequestState], cache: CacheSpec) -> None:
    """Check that draft tokens can be rolled back and verified. Call this after `check_rows`."""
    states = dict(requests)
    states |= {new.request_id: RequestState.from_new_request(new) for new in step.new_requests}
    draft_rows = tuple(
        row for row in step.rows if row.num_draft_tokens(states[row.request_id].num_scored)
    )
    if draft_rows and not cache.capabilities.can_rollback:
        reason = "this model's caches cannot roll back draft tokens"
        raise StepRejected("bad-step", reason, unique_request_ids(draft_rows))
    has_ids = len(step.token_ids) == sum(row.num_tokens for row in step.rows)
    # The MTP head reads the ids. So do penalties and grammars, to tell which drafts were accepted.
    needs_ids = step.num_mtp_tokens is not None or any(
        states[row.request_id].needs_history for row in draft_rows
    )
    # Ids are optional unless they are needed, but any that are given must be complete.
    if not has_ids and (step.token_ids or needs_ids):
        raise StepRejected(
            "bad-step", "the step lacks its token ids", unique_request_ids(step.rows)
        )


def check_mtp_rows(step: Step, max_rows: int) -> None:
    """Check that the MTP head has a sequence for each row of a step that it is to see."""
    request_ids = unique_request_ids(step.rows)
    if step.num_mtp_tokens is not None and len(step.rows) > min(len(request_ids), max_rows):
        raise StepRejected("bad-step", "the MTP head cannot take so many rows", request_ids)


def check_images(
    step: Step,
    requests: Mapping[int, RequestState],
    config: RunnerConfig,
    encoded: Mapping[bytes, ImageEmbeddings],
) -> None:
    """Check that this stage can run the step's images, and that a first stage has `encoded` them.

    Call this after `check_rows`.
    """

    def rejection(request_id: int, reason: str) -> StepRejected:
        return StepRejected("bad-step", f"request {request_id} {reason}", (request_id,))

    opened = {new.request_id: new.images for new in step.new_requests}
    for request_id, spans in opened.items():
        if spans and not config.takes_images:
            raise rejection(request_id, "has images, which this stage cannot take")
        if not are_spans_ordered(spans):
            raise rejection(request_id, "has images that overlap or are out of order")
    for row in step.rows:
        spans = (
            opened[row.request_id] if row.request_id in opened else requests[row.request_id].images
        )
        end = row.position + row.num_tokens
        if not spans or row.position >= spans[-1].end:
            continue  # The row comes after all images.
        if find_split_bidirectional_span(spans, end):
            raise rejection(row.request_id, "has a row that ends inside a bidirectional image")
        if not config.first:
            continue
        for span in spans:
            if span.start < end and row.position < span.end:
                embeddings = encoded.get(span.digest)
                # The shape is (layers, tokens, hidden).
                if embeddings is None or embeddings.shape[1:2] != (span.num_tokens,):
                    raise rejection(row.request_id, f"has no encoding of the image at {span.start}")


def check_max_len(seq_lens: Mapping[int, int], max_model_len: int) -> None:
    """Check that no request would outgrow the model's context."""
    too_long = tuple(
        request_id for request_id, seq_len in seq_lens.items() if seq_len > max_model_len
    )
    if too_long:
        reason = f"requests {too_long} are longer than the model's context of {max_model_len}"
        raise StepRejected("bad-step", reason, too_long)


def check_capacity(step: Step, seq_lens: Mapping[int, int], kv_tokens: int) -> None:
    """Check that the `seq_lens` after the step add up to at most `kv_tokens`."""
    total = sum(seq_lens.values())
    if total > kv_tokens:
        raise StepRejected(
            "bad-step",
            f"the step needs {total} positions of KV cache, but this stage has {kv_tokens}",
            unique_request_ids(step.rows),
        )


def check_tokens(step: Step, body: Buffer, vocab_size: int) -> None:
    """Check that a first stage gets int32 ``(tokens,)``. A token id out of range would read memory
    out of bounds."""
    count = sum(row.num_tokens for row in step.rows)
    if step.tensor.dtype != "i32" or step.tensor.shape != (count,):
        raise StepRejected(
            "bad-step",
            f"expected {count} token ids, got {step.tensor}",
            unique_request_ids(step.rows),
        )
    # NumPy would take far longer for a decode, since each pass empties the processor's caches.
    tokens = memoryview(body).cast("B").cast("i")
    start = 0
    for row in step.rows:
        chunk = tokens[start : start + row.num_tokens]
        start += row.num_tokens
        if min(chunk) < 0 or max(chunk) >= vocab_size:
            raise StepRejected(
                "bad-step",
                f"request {row.request_id} has token ids beyond the vocabulary of {vocab_size}",
                (row.request_id,),
            )


def check_output_size(step: Step, hidden_bytes: int) -> None:
    """Check that hidden states of `hidden_bytes` for each position fit into one frame."""
    size = sum(row.num_tokens for row in step.rows) * hidden_bytes
    if size > FRAME_BYTES:
        # The remedy is the same as for too little memory: a smaller step.
        raise StepRejected(
            "out-of-memory",
            f"{size >> 20} MiB of hidden states are more than the {FRAME_BYTES >> 20} MiB that fit "
            "into one frame",
            unique_request_ids(step.rows),
        )


def check_hidden_states(step: Step, hidden_size: int) -> None:
    """Check that a later stage gets float ``(tokens, hidden_size)``. The wire has checked the
    length of the body."""
    count = sum(row.num_tokens for row in step.rows)
    if step.tensor.dtype == "i32" or step.tensor.shape != (count, hidden_size):
        raise StepRejected(
            "bad-step",
            f"expected hidden states of shape ({count}, {hidden_size}), got {step.tensor}",
            unique_request_ids(step.rows),
        )


def check_finite(rows: Iterable[Row], tensor: Tensor, body: Buffer) -> None:
    """Check outgoing hidden states, float ``(tokens, hidden)``. Raises `NotFinite`.

    They are on the host by now, so this does not wait for the device.
    """
    size, _ = _INFINITY_BITS[tensor.dtype]
    if _is_finite(tensor.dtype, body):
        return
    view = memoryview(body).cast("B")
    affected = set()
    for row in rows:
        num_bytes = row.num_tokens * tensor.shape[1] * size
        if not _is_finite(tensor.dtype, view[:num_bytes]):
            affected.add(row.request_id)
        view = view[num_bytes:]
    raise NotFinite("the hidden states", tuple(sorted(affected)))


def _is_finite(dtype: DType, values: Buffer) -> bool:
    """Compute ``np.isfinite(x).all()`` on the raw bits, since NumPy has no bfloat16."""
    size, infinity = _INFINITY_BITS[dtype]
    sign_bit = 1 << (8 * size - 1)
    # As integers, infinity and NaN are above all finite values of the same sign. The signed
    # maximum finds the positive ones, and the unsigned maximum the negative ones.
    max_signed = int(np.maximum.reduce(np.frombuffer(values, f"<i{size}")))
    max_unsigned = int(np.maximum.reduce(np.frombuffer(values, f"<u{size}")))
    return max_signed < infinity and max_unsigned < sign_bit + infinity


def sample_positions(rows: Iterable[Row]) -> list[tuple[int, int]]:
    """Return the request and position of each sampled token, in the order of a `Sampled`."""
    positions = []
    for row in rows:
        end = row.position + row.num_tokens  # The last sample is the token that follows the row.
        for position in range(end - row.num_samples + 1, end + 1):
            positions.append((row.request_id, position))
    return positions


def unique_request_ids(rows: tuple[Row, ...]) -> tuple[int, ...]:
    return tuple(dict.fromkeys(row.request_id for row in rows))


def list_preceding_draft_tokens(
    step: Step, requests: Mapping[int, RequestState]
) -> list[int | None]:
    """Return the draft token before each of `sample_positions`; None if none is known.

    A row [token, draft1, draft2] has three samples, and gives [None, draft1, draft2].
    """
    tokens: list[int | None] = []
    end = 0
    for row in step.rows:
        end += row.num_tokens
        count = row.num_draft_tokens(requests[row.request_id].num_scored) if step.token_ids else 0
        tokens += [None] * (row.num_samples - count)
        tokens += step.token_ids[end - count : end]
    return tokens
