from pxd.p2p.address.network_monitor import (
    POLL_INTERVAL_S,
    SLEEP_THRESHOLD_S,
    NetworkChange,
    NetworkMonitor,
)


def test_poll_reports_network_change_on_new_addresses_or_system_sleep() -> None:
    one, two = frozenset({"192.0.2.1"}), frozenset({"192.0.2.2"})
    watch = NetworkMonitor(100.0, 5000.0, one)
    assert watch.poll(101.0, 5001.0, one) is None
    assert watch.poll(101.9 + POLL_INTERVAL_S, 5001.9 + POLL_INTERVAL_S, one) is None
    assert watch.poll(104.0, 5004.0, two) == NetworkChange(lost=one, gained=two)
    # A process that was stopped: both clocks went on.
    assert watch.poll(
        104.0 + POLL_INTERVAL_S + 60, 5004.0 + POLL_INTERVAL_S + 60, two
    ) == NetworkChange(slept=60.0)
    # A machine that slept: only the wall clock went on, and it woke up elsewhere.
    moved = watch.poll(166.0, 5065.0 + POLL_INTERVAL_S + 600, one)
    assert moved == NetworkChange(slept=600.0, lost=two, gained=one)
    assert str(moved) == "slept for 600 s; lost 192.0.2.2; now has 192.0.2.1"
    # A clock that is set back, and one that is a little off.
    assert watch.poll(167.0, 100.0, one) is None
    assert watch.poll(168.0, 100.0 + POLL_INTERVAL_S + SLEEP_THRESHOLD_S, one) is None
