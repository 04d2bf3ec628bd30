"""Records the cluster's steps while `pxd bench --trace` runs, and prints where the time went."""

import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import msgspec
from rich.console import RenderableType
from rich.padding import Padding
from rich.text import Text

from pxd.api_types.trace import ClusterReading, LogPosition
from pxd.bench.trace.chrome_format import encode_trace
from pxd.bench.trace.queues import QueueSummary, summarize_queues
from pxd.bench.trace.recording import Recording
from pxd.bench.trace.timeline import PipelineSummary, build_tracks, summarize_pipeline
from pxd.cli import output
from pxd.cli.http_client import Client
from pxd.cli.options import CommandError
from pxd.views.formats import format_latency
from pxd.views.tables import AMBER, GREY, Column, build_table

READ_EVERY_S = 1.0
LEGEND = "A link counts as busy while the next stage has nothing to do but wait for it."
QUEUE_NAMES = {"key-limit": "for an API key's limit", "pipeline": "for a pipeline's admission"}
MIN_QUEUED_SHARE = 0.25
"""A queue explains an idle pipeline if its waits amount to this share of the pipeline's time."""


class TraceReport(msgspec.Struct, frozen=True):
    file: str
    pipelines: list[PipelineSummary]
    queues: list[QueueSummary]
    notes: list[str]


class Tracer:
    """Records one trace into the file at `path`. Without a path, it does nothing.

    Its constructor raises `CommandError` unless the node grants a trace, and the file can be
    written. So neither comes to light only after a long benchmark.
    """

    def __init__(self, client: Client, path: Path | None) -> None:
        self._client = client
        self._path = path
        self._report: TraceReport | None = None
        """None until the file is written."""
        if path is None:
            return
        try:
            self._read({})
        except CommandError as error:
            raise CommandError(f"--trace needs a pxd that you own: {error}") from error
        _write(path, "ab", ())

    def _read(self, positions: Mapping[str, LogPosition]) -> ClusterReading:
        body = {"positions": msgspec.to_builtins(positions)}
        return self._client.control("steps", ClusterReading, body)

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Record while the block runs, and then write the file, also after an error or Ctrl-C."""
        if self._path is None:
            yield
            return
        recording = Recording(self._read({}))
        has_ended = threading.Event()
        # Each load runs an event loop of its own in the main thread.
        reader = threading.Thread(
            target=self._keep_reading, args=(recording, has_ended), daemon=True
        )
        reader.start()
        try:
            yield
        finally:
            has_ended.set()
            reader.join()  # Each of its requests has a timeout.
            pipelines = build_tracks(recording.list_steps())
            notes = recording.list_notes()
            _write(self._path, "wb", encode_trace(pipelines, notes))
            summaries = [summarize_pipeline(pipeline) for pipeline in pipelines]
            queues = summarize_queues(recording.waits)
            self._report = TraceReport(str(self._path), summaries, queues, notes)

    def _keep_reading(self, recording: Recording, has_ended: threading.Event) -> None:
        is_last = False
        while not (is_last or recording.stop_reason):
            is_last = has_ended.wait(READ_EVERY_S)
            try:
                recording.add(self._read(recording.positions))
            except CommandError as error:
                recording.stop_reason = f"pxd stopped answering ({str(error).splitlines()[0]})"

    def to_json(self) -> dict[str, object]:
        """Return what the trace adds to the output of `--json`."""
        return {"trace": self._report} if self._report else {}

    def show(self) -> None:
        if self._report:
            output.show(*_render(self._report))


def _write(path: Path, mode: str, pieces: Iterable[bytes]) -> None:
    try:
        with path.open(mode) as file:
            file.writelines(pieces)
    except OSError as error:
        raise CommandError(f"cannot write {path}: {error.strerror}") from error


def format_verdict(pipeline: PipelineSummary, queues: Iterable[QueueSummary]) -> str:
    """Name a pipeline's bottleneck, or else what has kept it from being busy."""
    if pipeline.bottleneck:
        return f"The bottleneck is {pipeline.bottleneck.name}."
    min_queued_s = MIN_QUEUED_SHARE * pipeline.duration_s
    long_queues = {queue.kind for queue in queues if queue.requests * queue.mean_s >= min_queued_s}
    if "key-limit" in long_queues:
        cause = "Requests waited behind an API key's limit: see `pxd key list`."
    elif "pipeline" in long_queues:
        cause = "Requests waited for a request slot, for KV cache or for their turn."
    else:
        cause = "Too few requests ran at once to keep a stage busy."
    return f"No machine or link is the limit.\n{cause}"


def _render(report: TraceReport) -> Iterator[RenderableType]:
    """Yield the utilization of each pipeline's parts, the queues, and where the file is."""
    for pipeline in report.pipelines:
        parts = pipeline.parts
        table = build_table(
            Column("", [part.name for part in parts]),
            Column("busy", [f"{part.busy_s:.1f} s" for part in parts], align_right=True),
            Column("share", [f"{part.share:.0%}" for part in parts], align_right=True),
        )
        yield ""
        yield Text(f"Where {pipeline.model} spent {pipeline.duration_s:.1f} s", "bold")
        yield Padding.indent(table, 2)
        yield Padding.indent(Text(format_verdict(pipeline, report.queues)), 2)
    if queues := report.queues:
        table = build_table(
            Column("", [QUEUE_NAMES[queue.kind] for queue in queues]),
            Column("requests", [str(queue.requests) for queue in queues], align_right=True),
            Column("mean", [format_latency(queue.mean_s) for queue in queues], align_right=True),
            Column("max", [format_latency(queue.max_s) for queue in queues], align_right=True),
        )
        yield from ("", Text("Time in queues", "bold"), Padding.indent(table, 2))
    yield ""
    if any(part.kind == "link" for pipeline in report.pipelines for part in pipeline.parts):
        yield Text(LEGEND, GREY)
    yield from (Text(note, AMBER) for note in report.notes)
    yield Text(f"Wrote {report.file}. Open it at https://ui.perfetto.dev")
