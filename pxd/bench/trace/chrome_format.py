"""Encodes tracks in Chrome's Trace Event Format, which Perfetto and chrome://tracing open.

The format knows processes and their threads. Here a pipeline is a process, and a track a thread.
See https://perfetto.dev/docs/getting-started/other-formats#chrome-json-format.
"""

from collections.abc import Iterator, Sequence

import msgspec

from pxd.api_types.trace import StepSpan
from pxd.bench.trace.timeline import LinkTrack, PipelineTracks, StageTrack

Event = dict[str, object]

MIN_SLICE_S = 2e-6
"""Perfetto draws a slice without length as a large arrow."""


def encode_trace(pipelines: Sequence[PipelineTracks], notes: Sequence[str]) -> Iterator[bytes]:
    """Yield the pieces of the JSON file, which is never in memory as a whole."""
    yield b'{"otherData":%b,"traceEvents":[' % msgspec.json.encode({"notes": notes})
    for number, event in enumerate(_list_events(pipelines, notes)):
        yield (b",\n" if number else b"\n") + msgspec.json.encode(event)
    yield b"\n]}\n"


def _list_events(pipelines: Sequence[PipelineTracks], notes: Sequence[str]) -> Iterator[Event]:
    for note in notes:  # Viewers hide `otherData`, but they draw these marks.
        yield {"ph": "i", "s": "g", "name": note, "ts": 0, "pid": 1, "tid": 0}
    for pid, pipeline in enumerate(pipelines, 1):
        yield {"ph": "M", "name": "process_name", "pid": pid, "args": {"name": pipeline.model}}
        for index, track in enumerate(pipeline.tracks):
            ids: Event = {"pid": pid, "tid": 1000 * pid + index}  # Perfetto needs unique ids.
            slices: Iterator[Event]
            if isinstance(track, StageTrack):
                name = track.name
                slices = map(_describe_step, track.spans.values())
            else:
                name = f"{track.sender.machine} → {track.receiver.machine}"
                slices = _describe_transits(track)
            yield {"ph": "M", "name": "thread_name", "args": {"name": name}} | ids
            yield {"ph": "M", "name": "thread_sort_index", "args": {"sort_index": index}} | ids
            yield from (event | ids for event in slices)


def _describe_step(span: StepSpan) -> Event:
    # Viewers choose a slice's colour by its name, so the numbers go into its arguments.
    kinds = {"prefill": span.prefill_tokens, "decode": span.decodes, "drafts": span.draft_tokens}
    name = " + ".join(kind for kind, count in kinds.items() if count) or "KV cache"
    arguments = {
        "step": span.step,
        "prefill_tokens": span.prefill_tokens,
        "decodes": span.decodes,
        "draft_tokens": span.draft_tokens,
        "queued_ms": round(1000 * (span.started_at - span.arrived_at), 3),
    }
    return _make_slice(name, span.started_at, span.ended_at, arguments)


def _describe_transits(link: LinkTrack) -> Iterator[Event]:
    """Slices of one track must not overlap, so each begins only once the one before has ended."""
    free_at = float("-inf")
    for sent_at, arrived_at, step in sorted(link.transits):
        arguments = {"step": step, "transit_ms": round(1000 * (arrived_at - sent_at), 3)}
        start = max(sent_at, free_at)
        free_at = max(arrived_at, start + MIN_SLICE_S)
        yield _make_slice("transfer", start, free_at, arguments)


def _make_slice(name: str, start: float, end: float, arguments: object) -> Event:
    start_us, end_us = round(start * 1e6), round(end * 1e6)
    return {"ph": "X", "name": name, "ts": start_us, "dur": end_us - start_us, "args": arguments}
