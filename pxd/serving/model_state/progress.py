"""Says how far the download or the load of each model is, for waiting requests and the status.

The current phase (such as downloading or loading) follows from what the nodes publish. A stage
reports its step, and how much of that is done.
A `ProgressEstimator` per model turns successive readings into what the user sees.
"""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

import trio
from msgspec.structs import replace

from pxd.api_types.status import Progress
from pxd.api_types.stored import PulledModelView
from pxd.cluster.causes import Cause
from pxd.cluster.partial_copies import copies_of
from pxd.cluster.pipeline_status import stage_report
from pxd.cluster.plans import PipelinePlan
from pxd.cluster.reports import StageReport
from pxd.serving.cluster_state.view import Cluster
from pxd.views.formats import format_size_fraction, sanitize
from pxd.views.progress import CHECKING, CHECKING_WEIGHTS, ProgressEstimator

UNWATCHED_S = 10.0
"""An estimator is dropped after this long without a query, as its readings may be outdated."""
_HEALTHY_STAGE_STATES = {"planned", "loading", "testing", "ready"}


class _Phase(NamedTuple):
    """What is being done to a model, and how far it is; see `ProgressEstimator.update`."""

    verb: str
    done: float = 0.0
    """The finished share of this phase, from 0 to 1."""
    amount: str = ""
    step: str = ""


class ModelProgress:
    """Tracks downloads and loads. Call `on_change` whenever the plan or a record has changed."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._fetching: dict[str, PulledModelView] = {}
        self._hashing: dict[str, float] = {}
        self._estimators: dict[str, tuple[ProgressEstimator, float]] = {}
        """By model: its estimator, and when its progress was last asked for."""

    def on_change(self) -> None:
        """Drop the estimators of phases that have ended, or that nobody watches."""
        since = trio.current_time() - UNWATCHED_S
        self._estimators = {
            name: (estimator, polled_at)
            for name, (estimator, polled_at) in self._estimators.items()
            if polled_at > since and self._get_phase(name)
        }

    def poll_all(
        self, added: Iterable[PulledModelView], hashing: Mapping[Path, tuple[str, float]]
    ) -> dict[str, Progress]:
        """Return all progress by name: of models, including `added` ones, and of files being
        hashed."""
        self._hashing = dict(hashing.values())
        self._fetching = {model.name: model for model in added if model.state == "fetching"}
        self.on_change()
        downloads = (
            download.model
            for record in self._cluster.live_records()
            for download in record.downloads
        )
        names = {*self._cluster.statuses(), *downloads, *self._fetching, *self._hashing}
        return {name: progress for name in sorted(names) if (progress := self.poll(name))}

    def poll(self, name: str) -> Progress | None:
        """Return a model's progress; None if it is not downloading or loading, or is held up."""
        now = trio.current_time()
        phase = self._get_phase(name)
        if phase is None:
            return None
        if name in self._estimators:
            estimator, _ = self._estimators[name]
        else:
            estimator = ProgressEstimator(now)
        self._estimators[name] = estimator, now
        name_without_owner = name.split("/")[-1]
        label = f"{phase.verb} {sanitize(name_without_owner)}"
        return estimator.update(now, label, phase.done, amount=phase.amount, step=phase.step)

    def poll_for_request(self, name: str) -> Progress | None:
        """Like `poll`, but name a lost machine that had the model. A chat shows nothing else."""
        progress = self.poll(name)
        if progress is None or not progress.label:
            return progress
        for member in self._cluster.members.values():
            record = member.record
            if not member.is_live and any(stage.model == name for stage in record.stages):
                state = "stopped" if member.state == "left" else "offline"
                label = f"{sanitize(record.name)} is {state}. {progress.label}"
                return replace(progress, label=label)
        return progress

    def _get_phase(self, name: str) -> _Phase | None:
        """Return what is being done to a model or file; None if nothing.

        The first that applies counts: hashing, a starting pipeline, a download from Hugging Face, a
        pull at this node, and planning.
        """
        if (hashed := self._hashing.get(name)) is not None:
            return _Phase(CHECKING, hashed)
        cluster = self._cluster
        model = cluster.get_model_plan(name)
        status = cluster.statuses().get(name)
        loads = []
        if model and status:
            for pipeline in model.pipelines:
                pipeline_status = status.pipelines[pipeline.id]
                is_healthy = _HEALTHY_STAGE_STATES.issuperset(pipeline_status.states)
                if is_healthy and pipeline_status.is_starting:
                    loads.append(self._get_load_phase(name, pipeline))
        if loads:
            # One pipeline is enough to serve, so show the one that is furthest along.
            return max(loads, key=lambda phase: (phase.verb == "Loading", phase.done))
        if download := self._get_download_phase(name):
            return download
        if added := self._fetching.get(name):
            verb = CHECKING if added.reason == CHECKING_WEIGHTS else "Downloading"
            return _Phase(verb, added.progress)
        if model and status and status.cause == Cause("fetching"):
            copies = copies_of(model.spec.revision, cluster.live_records()).values()
            if missing := [copy for copy in copies if copy.missing_bytes]:
                done = sum(copy.managed_bytes for copy in missing)
                total = done + sum(copy.missing_bytes for copy in missing)
                return _Phase("Copying", done / total)
        if status and status.cause and status.cause.code in ("planning", "describing"):
            return _Phase("Loading")
        return None

    def _get_load_phase(self, name: str, pipeline: PipelinePlan) -> _Phase:
        """Return the phase of a pipeline's slowest stage, since stages load in parallel."""
        members = self._cluster.members
        reports = [
            stage_report(members[stage.node].record, pipeline.id, stage.device)
            for stage in pipeline.stages
        ]
        fetched = (report.progress for report in reports if report and report.load_step == "fetch")
        if fetching := [share for share in fetched if 0 < share < 1]:
            # What does not come from Hugging Face comes from another machine.
            return self._get_download_phase(name) or _Phase("Copying", min(fetching))
        return _Phase("Loading", min(map(_get_loaded_share, reports)))

    def _get_download_phase(self, name: str) -> _Phase | None:
        """Return the model's least advanced download from Hugging Face, on any node."""
        records = self._cluster.live_records()
        downloads = {
            record.id: download
            for record in records
            for download in record.downloads
            if download.model == name and download.total_bytes
        }
        if not downloads:
            return None
        node = min(
            downloads, key=lambda node: downloads[node].done_bytes / downloads[node].total_bytes
        )
        slowest = downloads[node]
        done = min(slowest.done_bytes, slowest.total_bytes)
        amount = format_size_fraction(done, slowest.total_bytes)
        if len(records) > 1:  # It may be only that machine's share of the model.
            amount += f" for {sanitize(self._cluster.name_of(node))}"
        if slowest.bytes_per_s == 0:
            amount += ", waiting for Hugging Face"
        # The bar begins again if a further machine sets it back. While one waits, no time is known.
        is_waiting = any(
            download.error or not download.bytes_per_s for download in downloads.values()
        )
        step = f"{len(downloads)} {is_waiting}"
        return _Phase("Downloading", done / slowest.total_bytes, amount, step)


def _get_loaded_share(report: StageReport | None) -> float:
    if report is None or report.load_step in ("fetch", "verify"):
        return 0.0
    return report.progress
