"""`--join` and `pxd join` without a value."""

import pytest

from tests.cli.tools import pxd


@pytest.mark.parametrize("command", ["start --join", "start --join --detach", "join"])
def test_an_empty_pipe_is_a_usage_error(command):
    result = pxd(*command.split(), stdin="\n")
    assert result.exit_code == 2
    assert "ticket was given" in result.stderr


def test_a_piped_ticket_is_checked_and_not_repeated():
    result = pxd("start", "--join", stdin="secret\n")
    assert "not a pxd ticket" in result.stderr
    assert "secret" not in result.stderr


def test_help_asks_for_no_ticket():
    assert pxd("start", "--join", "--help").exit_code == 0
