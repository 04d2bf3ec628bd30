"""Sizes, durations and addresses as people type them."""

import pytest

from pxd.settings import complete_endpoint
from pxd.units import GIB, parse_duration, parse_layers, parse_size


def test_parse_size_accepts_coreutils_suffixes_and_rejects_garbage() -> None:
    sizes = {"8": 2**33, "8GB": 8e9, "8 gib": 2**33, "512M": 2**29, "1.5Ti": 1.5 * 2**40, "7B": 7}
    assert {text: parse_size(text) * GIB for text in sizes} == sizes
    for text in ("", "GB", "-1G", "8GBs", "8,5G", "inf", "1e999", "50%", "٨"):
        with pytest.raises(ValueError, match="not a size"):
            parse_size(text)


def test_parse_duration_accepts_go_syntax_and_rejects_garbage() -> None:
    times = {"0": 0, "90": 90, "1h30m": 5400, "1.5h": 5400, "250ms": 0.25, "2 days 1 min": 172860}
    assert {text: parse_duration(text) for text in times} == times
    for text in ("", "h", "-1m", "1h30", "2y", "nan", "9" * 400):
        with pytest.raises(ValueError, match="not a duration"):
            parse_duration(text)


def test_parse_layers_reads_one_based_inclusive_ranges() -> None:
    ranges = {"1-16": (0, 16), "17–32": (16, 32), "5": (4, 5), "17-": (16, 0)}
    assert {text: parse_layers(text) for text in ranges} == ranges
    for text in ("0-15", "9-8", "3-0", "-4", "1-4,9-12", ""):
        with pytest.raises(ValueError, match="not a range"):
            parse_layers(text)


def test_complete_endpoint_fills_in_default_host_or_port() -> None:
    addresses = {
        "0.0.0.0": "0.0.0.0:8470",
        "anna.local": "anna.local:8470",
        "8080": "127.0.0.1:8080",
        ":0": "127.0.0.1:0",
        "::": "[::]:8470",
        "[::1]": "[::1]:8470",
        "[fe80::1%eth0]:80": "[fe80::1%eth0]:80",
        "http://0.0.0.0:11434/": "0.0.0.0:11434",
    }
    assert {text: complete_endpoint(text, "127.0.0.1:8470") for text in addresses} == addresses
    for text in ("", ":", "anna:", "65536", "https://anna", "anna/v1"):
        with pytest.raises(ValueError, match="not HOST:PORT"):
            complete_endpoint(text, "127.0.0.1:8470")
