"""`python -m pxd`, with workers that are forked: see `tests.support.preloaded.DAEMON`."""

import os
import socket

from pxd.cli.main import main
from tests.support import preloaded

if __name__ == "__main__":
    if descriptor := os.environ.get(preloaded.SERVER):
        preloaded.install(socket.socket(fileno=int(descriptor)))
    main()
