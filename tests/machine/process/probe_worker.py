"""A worker that evaluates each line on its socket, and replies with the result as JSON."""

import json
import os
import socket
import sys
from pathlib import Path

from pxd.machine.process.sandbox import confine

NAMES = {"os": os, "sys": sys, "Path": Path, "confine": confine}

if __name__ == "__main__":
    with socket.socket(fileno=int(sys.argv[-1])) as connection:
        for line in connection.makefile():
            try:
                result = eval(line, NAMES)
            except OSError as error:
                result = type(error).__name__
            connection.sendall(json.dumps(result).encode() + b"\n")
