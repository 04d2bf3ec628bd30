"""Runs Claude Code in a terminal. Succeeds once it asks whether it may run a command."""

import os
import pty
import re
import sys

pid, terminal = pty.fork()
if pid == 0:
    os.execve(sys.argv[1], sys.argv[1:], os.environ | {"TERM": "xterm"})
shown = b""
while True:
    shown = shown[-4096:] + os.read(terminal, 4096)
    text = re.sub(rb"(\x1b\[[0-9;?]*[A-Za-z]|\s)+", b" ", shown).decode(errors="replace")
    if "to proceed?" in text:
        sys.exit(0)  # The terminal closes, which ends it.
    if re.search("All done|API Error|thrashing|limit reached", text):
        sys.exit(f"{text}\nit has not asked")
