"""Says how far the download or the load of each model is, for waiting requests and the status."""

from collections.abc import Iterable
from typing import NamedTuple

import trio

from pxd.cluster.pipeline_status import stage_report
from pxd.cluster.plans import PipelinePlan
from pxd.cluster.records import FETCH_SHARE
from pxd.models.weight_digests import file_digests
from pxd.serving.cluster import Cluster
from pxd.views.formats import clean, gib_of
from pxd.views.progress import CHECKING, CHECKING_WEIGHTS, Progress, ProgressEstimator
from pxd.views.status_types import AddedView

UNWATCHED_S = 10.0
"""A wait about which nobody has asked for so long may have ended and begun again."""
_UNTROUBLED = {"planned", "loading", "testing", "ready"}


class _Phase(NamedTuple):
    """See `ProgressEstimator.update`."""

    verb: str
    done: float = 0.0
    amount: str = ""
    step: str = ""


class ModelProgress:
    """The owner calls `on_change` whenever the plan or a record has changed."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._fetching: dict[str, AddedView] = {}
        self._waits: dict[str, tuple[ProgressEstimator, float]] = {}
        """Each with the time at which it was last asked about."""

    def on_change(self) -> None:
        since = trio.current_time() - UNWATCHED_S
        self._waits = {
            name: wait
            for name, wait in self._waits.items()
            if wait[1] > since and self._phase(name)
        }

    def of_all(self, added: Iterable[AddedView]) -> dict[str, Progress]:
        """By model, also for those that were `added` to this node, and by file being hashed."""
        self._fetching = {each.name: each for each in added if each.state == "fetching"}
        self.on_change()
        downloads = (each.model for r in self._cluster.live_records() for each in r.downloads)
        names = {*self._cluster.statuses(), *downloads, *self._fetching, *_hashed_files()}
        return {name: progress for name in sorted(names) if (progress := self.of(name))}

    def of(self, name: str) -> Progress | None:
        """None unless the model is on its way, and nothing holds it up."""
        now, phase = trio.current_time(), self._phase(name)
        if phase is None:
            return None
        estimator = self._waits[name][0] if name in self._waits else ProgressEstimator(now)
        self._waits[name] = estimator, now
        label = f"{phase.verb} {clean(name.rpartition('/')[2])}"
        return estimator.update(now, label, phase.done, amount=phase.amount, step=phase.step)

    def _phase(self, name: str) -> _Phase | None:
        if (hashed := _hashed_files().get(name)) is not None:
            return _Phase(CHECKING, hashed)
        cluster = self._cluster
        model, status = cluster.planned(name), cluster.statuses().get(name)
        loads = [
            self._load(name, line)
            for line in (model.pipelines if model else ())
            if status and {*status.pipelines[line.id].states} <= _UNTROUBLED
            if status.pipelines[line.id].is_starting
        ]
        if loads:
            return max(loads, key=lambda each: (each.verb == "Loading", each.done))
        if download := self._hub_download(name):
            return download
        if added := self._fetching.get(name):
            verb = CHECKING if added.reason == CHECKING_WEIGHTS else "Downloading"
            return _Phase(verb, added.progress)
        is_next = status and status.cause and status.cause.code in ("planning", "describing")
        return _Phase("Loading") if is_next else None

    def _load(self, name: str, line: PipelinePlan) -> _Phase:
        """The stages work side by side, so the slowest one counts."""
        members = self._cluster.members
        ranks = (rank for stage in line.stages for rank in stage.ranks)
        reports = [stage_report(members[r.node].record, line.id, r.device) for r in ranks]
        fetched = (each.progress for each in reports if each and each.load_step == "fetch")
        if fetching := [share for share in fetched if 0 < share < FETCH_SHARE]:
            return self._hub_download(name) or _Phase("Downloading", min(fetching) / FETCH_SHARE)
        done = min(each.progress if each else 0.0 for each in reports)
        return _Phase("Loading", (done - FETCH_SHARE) / (1 - FETCH_SHARE))

    def _hub_download(self, name: str) -> _Phase | None:
        records = self._cluster.live_records()
        downloads = [e for r in records for e in r.downloads if e.model == name and e.total]
        if not downloads:
            return None
        slowest = min(downloads, key=lambda each: each.done / each.total)
        done = min(slowest.done, slowest.total)
        amount = gib_of(done, slowest.total)
        if slowest.speed == 0:
            amount += ", waiting for Hugging Face"
        return _Phase("Downloading", done / slowest.total, amount)


def _hashed_files() -> dict[str, float]:
    return {path.name: done for path, done in file_digests.progress.copy().items()}
