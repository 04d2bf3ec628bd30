import subprocess
import sys

import pytest

MIB = 1 << 20
FORKS = """
import os, sys
from pxd.machine.process.memory import measure_family_bytes, resident_bytes

common = b"x" * (100 << 20)
alone = resident_bytes()
ready, is_ready = os.pipe()
end, has_ended = os.pipe()
for _ in range(3):
    if os.fork() == 0:
        os.close(has_ended)
        own = b"y" * (20 << 20)
        os.write(is_ready, b".")
        os.read(end, 1)
        os._exit(0)
    os.read(ready, 1)
print(measure_family_bytes() - alone)
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells a process's share")
def test_forks_add_only_their_own_pages():
    added = int(subprocess.check_output([sys.executable, "-c", FORKS], timeout=60))
    assert 60 * MIB <= added < 80 * MIB
