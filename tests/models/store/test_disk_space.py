import shutil
from pathlib import Path

import pytest

from pxd.models.errors import DiskFull
from pxd.models.store.disk_space import reserve_disk

GIB = 1 << 30


def test_jobs_under_way_count_with_what_they_have_yet_to_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    usage = shutil.disk_usage(tmp_path)._replace(free=10 * GIB)
    monkeypatch.setattr("shutil.disk_usage", lambda _: usage)
    with reserve_disk("a", tmp_path / "not/there", 8 * GIB) as written:
        words = r"b: it needs 5.00 GiB more, .* 10.00 GiB free, of which .* use 8.00 GiB; free"
        with pytest.raises(DiskFull, match=words), reserve_disk("b", tmp_path, 5 * GIB):
            pass
        written(0.5)
        with reserve_disk("b", tmp_path, 5 * GIB):
            pass
    with reserve_disk("c", tmp_path, 10 * GIB):
        pass
