import platform
from pathlib import Path

import pytest

from pxd.doctor import wsl

WSL = "6.6.87.2-microsoft-standard-WSL2"


@pytest.mark.parametrize(
    ("release", "says", "warns"),
    [(WSL, "nat", True), (WSL, "mirrored", False), (WSL, "", True), ("6.8.0-generic", "", False)],
)
async def test_nat_is_recognised_also_without_wslinfo(
    release: str, says: str, warns: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(platform, "release", lambda: release)
    monkeypatch.setenv("PATH", str(tmp_path))
    if says:
        (program := tmp_path / "wslinfo").write_text(f"#!/bin/sh\necho {says}\n")
        program.chmod(0o755)
    remedies = [each.remedy for each in wsl.check_nat(await wsl.detect_networking_mode(), (81, 82))]
    assert ["=mirrored" in each and "81,82" in each for each in remedies] == [True] * warns
