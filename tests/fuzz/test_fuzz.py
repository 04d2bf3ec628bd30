"""A short run of the fuzzer over every parser; `scripts/check fuzz` makes a long one."""

import itertools
import logging
import sys

import pytest

from tests.fuzz.limits import OverLimit, parse_within_limits, warm_up
from tests.fuzz.mutate import Mutator
from tests.fuzz.targets import Target, all_targets

INPUTS = 400
CPU_SLACK = 2.0
"""The suite must also pass on slow machines."""
TARGETS = all_targets()


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)


@pytest.mark.parametrize("target", TARGETS, ids=lambda target: target.name)
def test_each_parser_accepts_its_seed_examples(target: Target) -> None:
    for example in target.examples:
        target.parse(example)


@pytest.mark.slow
@pytest.mark.parametrize("target", TARGETS, ids=lambda target: target.name)
def test_mutated_inputs_raise_only_expected_errors_within_limits(target: Target) -> None:
    mutator = Mutator(1, target.examples)
    warm_up(target)
    accepted = [parse_within_limits(target, mutator.next(), CPU_SLACK) for _ in range(INPUTS)]
    assert not all(accepted) or not target.refusals


@pytest.mark.parametrize(
    ("target", "data"),
    [
        pytest.param(target, data, id=f"{target.name}-{name}")
        for target in TARGETS
        for name, data in target.read_regressions().items()
    ],
)
def test_saved_regression_inputs_are_handled_within_limits(target: Target, data: bytes) -> None:
    warm_up(target)
    parse_within_limits(target, data, CPU_SLACK)


@pytest.mark.parametrize("target", TARGETS, ids=lambda target: target.name)
def test_deep_nesting_is_at_worst_refused(target: Target) -> None:
    """Random changes take minutes to get this deep in every parser."""
    warm_up(target)
    nested_json = b'{"x":' + b"[" * 5000 + b"]" * 5000 + b"}"
    nested_msgpack = b"\x81\xa1x" + b"\x91" * 5000 + b"\0"
    for data in (nested_json, nested_msgpack):
        parse_within_limits(target, data, CPU_SLACK)


def test_parse_within_limits_detects_an_endless_loop() -> None:
    target = Target("hang", lambda _: sum(1 for _ in itertools.count()), (Exception,), [])
    with pytest.raises(OverLimit, match="processor time"):
        parse_within_limits(target, b"")


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux can reset the peak")
def test_parse_within_limits_detects_a_transient_memory_peak() -> None:
    target = Target("memory", lambda data: len(data * (256 << 20)), (), [])
    with pytest.raises(OverLimit, match="MiB of memory"):
        parse_within_limits(target, b"x", cpu_slack=100)
