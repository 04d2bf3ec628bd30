"""A real node on the stand-in for macOS: a MacBook with a cable, barred from the local network."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from pxd.identity import Ticket
from pxd.worker.async_decode import FAST_PATH
from tests.support.netns import needs_netns, network, why_not
from tests.support.processes import wait_ended, with_argument

from .daemons import DEADLINE_S, Daemon, serving_on, wait_for

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="the stand-in is for Linux"),
]

STAND_IN = Path(__file__).parent.parent / "as_mac"
AS_MAC = {
    "PYTHONPATH": str(STAND_IN),
    "PATH": f"{STAND_IN / 'bin'}:{os.environ['PATH']}",
    "DENY_LOCAL_NETWORK": "1",
    "PXD_ASYNC_DECODE": "on",
}
SETTING = "Privacy & Security > Local Network"


class Mac(Daemon):
    def __init__(self, root: Path, stack: ExitStack) -> None:
        machine = None
        if not why_not():
            made = stack.enter_context(network())
            switch, machine = made.switch("sw", "10.77.0"), made.bare("mac")
            switch.plug(machine, "en0", 2)
            switch.plug(machine, "en5", 3)
        super().__init__(root, "mac", machine=machine, environment=AS_MAC)
        stack.callback(self.end)


@pytest.fixture(scope="module")
def mac(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    with ExitStack() as stack:
        # What other daemons have measured is not about a Mac, and the other way round.
        stack.enter_context(pytest.MonkeyPatch.context()).setattr(Daemon, "_hardware", b"")
        yield Mac(tmp_path_factory.mktemp("mac"), stack)


@needs_netns
def test_ticket_lists_the_ethernet_address_before_wi_fi(mac: Daemon) -> None:
    hosts = [address.split("/")[2] for address in Ticket.parse(mac.ticket()).addresses]
    assert hosts[:2] == ["10.77.0.3", "10.77.0.2"]


@needs_netns
def test_doctor_and_join_name_the_missing_permission(mac: Daemon) -> None:
    assert mac.url
    found = json.loads(mac.pxd("doctor", "--json").stdout)["findings"]
    [problem] = [each for each in found if each["level"] == "problem"]
    assert SETTING in problem["remedy"]
    assert "AllowedWiFiLocalNetworkAddresses" in problem["remedy"]
    assert not {"multicast", "neighbours"} & {each["check"] for each in found}

    joined = mac.pxd("join", "482-190-371", "--at", "10.77.0.9")
    assert joined.returncode == 1
    assert SETTING in " ".join(joined.stderr.split())


def test_mac_node_serves_and_its_sleep_inhibitor_exits_with_it(mac: Daemon) -> None:
    [node] = mac.wait_status(serving_on(1), "it serves")["nodes"]
    paths = node["stages"][0]["fast_paths"]
    assert FAST_PATH in [each["name"] for each in paths if not each.get("reason")]
    assert "Apple M4 Pro" in (mac.data_dir / "hardware.json").read_text()
    assert "Oslo" in mac.answer("What is the capital of Norway?")
    assert "Traceback" not in mac.log

    def assertions() -> list[psutil.Process]:
        return with_argument(mac.children(), f"--pid={mac.process.pid}")

    [assertion] = wait_for(assertions, "it prevents sleep")
    mac.process.kill()
    mac.process.wait()
    assert not wait_ended([assertion], DEADLINE_S)


def test_worker_socket_pair_buffers_over_128_kib_on_macos() -> None:
    script = """
from pxd.machine.process.worker_socket import socket_pair
ours, theirs = socket_pair()
ours.setblocking(False)
print(ours.send(bytes(1 << 20)))
"""
    sent = subprocess.check_output([sys.executable, "-c", script], env=os.environ | AS_MAC)
    assert int(sent) > 128 << 10
