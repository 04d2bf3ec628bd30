"""Measures what open pages cost an idle node: `python -m tests.web.cost [SECONDS]`.

Each page is a tab of a real browser. One may cost 1 % of a core, and twenty 5 %.
"""

import sys
import tempfile
import time
from pathlib import Path

import psutil
from playwright.sync_api import Page, sync_playwright

from tests.e2e.daemons import Daemon, cluster
from tests.web.chromium import CHROMIUM, QUIET

OPEN = (0, 1, 20)
SETTLED_MS = 5_000


def breakdown(daemon: Daemon) -> float:
    """Seconds that a node's processes have computed."""
    processes = [psutil.Process(daemon.process.pid), *daemon.children()]
    return sum(sum(process.cpu_times()[:2]) for process in processes)


def main(seconds: float) -> None:
    with (
        tempfile.TemporaryDirectory() as folder,
        cluster(Path(folder), ("anna", "ben", "carl"), "--model", "demo", "--max-layers", "3") as (
            anna,
            *_,
        ),
        sync_playwright() as playwright,
    ):
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=QUIET)
        clock = browser.new_page()  # It shows nothing, but sees to it that requests are counted.
        asked: list[str] = []
        pages: list[Page] = []
        for count in OPEN:
            while len(pages) < count:
                pages.append(browser.new_page())
                pages[-1].on("request", lambda request: asked.append(request.url))
                pages[-1].goto(f"{anna.url}#cluster")
            clock.wait_for_timeout(SETTLED_MS)
            asked.clear()
            before, began = breakdown(anna), time.monotonic()
            clock.wait_for_timeout(seconds * 1000)
            took = time.monotonic() - began
            share, rate = (breakdown(anna) - before) / took, len(asked) / took
            print(f"{count:2} pages: {share:.2%} of a core, {rate:.1f} requests/s", flush=True)
        browser.close()


if __name__ == "__main__":
    main(float(sys.argv[1]) if len(sys.argv) > 1 else 60.0)
