import sys
from pathlib import Path

import numpy as np
import psutil
import pytest

from pxd.models.formats.mapped_file import read_mapped


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lists the mappings of a process")
@pytest.mark.parametrize("rows", [slice(100, 3000), np.arange(3000, 100, -1)])
def test_read_mapped_returns_rows_and_leaves_no_pages_resident(tmp_path: Path, rows) -> None:
    values = np.arange(4 << 20, dtype=np.uint32).reshape(-1, 1024)
    values.tofile(path := tmp_path / "values")
    mapped = np.asarray(np.memmap(path, np.uint32, "r")).reshape(values.shape)
    assert np.array_equal(read_mapped(mapped[:, 5:], rows), values[rows, 5:])
    assert [each.rss for each in psutil.Process().memory_maps() if each.path == str(path)] == [0]
