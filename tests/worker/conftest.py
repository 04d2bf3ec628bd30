from tests.backends.conftest import same_stage_is_checked_once

__all__ = ["same_stage_is_checked_once"]
