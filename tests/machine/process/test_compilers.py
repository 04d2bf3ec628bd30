"""How many compilers may run at once."""

import os

import pytest

from pxd.machine import hardware
from pxd.machine.process import compilers


@pytest.mark.parametrize(
    ("free", "coming", "users", "jobs"),
    [(3, 0, None, "1"), (40, 15, None, "3"), (900, 0, None, "20"), (3, 0, "6", "6")],
)
def test_limit_compile_jobs_fits_max_jobs_to_memory_unless_user_set(
    monkeypatch: pytest.MonkeyPatch, free: int, coming: int, users: str | None, jobs: str
) -> None:
    monkeypatch.setenv("MAX_JOBS", "")
    monkeypatch.setattr(compilers, "_USERS_JOBS", users)
    monkeypatch.setattr(hardware, "memory_available", lambda: free << 30)
    monkeypatch.setattr(os, "cpu_count", lambda: 20)
    compilers.limit_compile_jobs(coming << 30)
    assert os.environ["MAX_JOBS"] == jobs
