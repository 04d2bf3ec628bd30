"""Sets `Capabilities` by keywords."""

from typing import Any

from msgspec.structs import replace

from pxd.cluster.reports import StageReport
from pxd.executors.protocol import StageInfo
from pxd.scheduler.capabilities import Capabilities
from pxd.scheduler.scheduler_config import SchedulerConfig

CACHES_PREFIXES = Capabilities(prefix_cache=True)


def scheduler_config(base: Capabilities = CACHES_PREFIXES, /, **fields: Any) -> SchedulerConfig:
    if "max_running" in fields:
        fields["max_requests"] = fields.pop("max_running")
    changes = {name: fields.pop(name) for name in Capabilities.__struct_fields__ if name in fields}
    return SchedulerConfig(capabilities=replace(base, **changes), **fields)


def with_capabilities[StageT: (StageInfo, StageReport)](stage: StageT, **changes: Any) -> StageT:
    return replace(stage, capabilities=replace(stage.capabilities, **changes))
