"""The part of a head's report that outlasts its sessions. `Head.build_report` adds the load."""

from collections.abc import Callable
from dataclasses import dataclass, field

from msgspec.structs import asdict, replace

from pxd.bounds import MAX_REASON
from pxd.cluster.reports import PipelineSpeeds, SelfTestState


@dataclass
class HeadReporter:
    """See `HeadReport` for the fields. `publish` puts the report into this node's record."""

    publish: Callable[[], None]
    self_test: SelfTestState = "pending"
    warning: str = ""
    is_retiring: bool = False
    speeds: PipelineSpeeds = field(default_factory=PipelineSpeeds)

    def set_self_test(self, state: SelfTestState, warning: str = "") -> None:
        self.self_test = state
        self.warning = warning[:MAX_REASON]
        self.publish()

    def update_speeds(self, speeds: PipelineSpeeds) -> None:
        """Take a session's speeds. One that it has not measured yet keeps its last value."""
        measured = {name: value for name, value in asdict(speeds).items() if value}
        self.speeds = replace(self.speeds, **measured)
