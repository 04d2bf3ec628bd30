"""pxd without micro-batches: its heads keep one step under way, whatever the number of stages."""

from typing import Any

from pxd.cli.main import main
from pxd.engine.scheduler_config import SchedulerConfig
from pxd.serving.pipeline import head


def one_step_at_a_time(**settings: Any) -> SchedulerConfig:
    return SchedulerConfig(**{**settings, "max_in_flight": 1})


# There is no such setting: nobody should want it but to see what micro-batches are worth.
if getattr(head, "SchedulerConfig", None) is not SchedulerConfig:
    raise ImportError("the head no longer takes SchedulerConfig from here")
setattr(head, "SchedulerConfig", one_step_at_a_time)  # noqa: B010

if __name__ == "__main__":
    main()
