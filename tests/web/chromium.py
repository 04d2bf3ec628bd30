"""Where Chromium is, and the options that tests start it with."""

import shutil

CHROMIUM = shutil.which("chromium")
# Else it looks for its makers' hosts at every start.
QUIET = ["--disable-background-networking", "--disable-component-update", "--disable-sync"]
