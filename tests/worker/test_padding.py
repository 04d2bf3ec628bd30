"""Decodes are padded only to contexts of a similar length."""

import pytest

from pxd.worker.padding import split_by_length


@pytest.mark.parametrize(
    ("lengths", "groups"),
    [
        pytest.param([300], [[300]], id="alone"),
        pytest.param([300, 250, 200], [[300, 250, 200]], id="similar"),
        pytest.param([30_000, 300, 200], [[30_000], [300, 200]], id="agent-and-chats"),
        pytest.param([400, *[300] * 6], [[400], [300] * 6], id="many-small-savings"),
    ],
)
def test_groups_end_where_that_saves_more_than_they_cost(lengths, groups):
    assert [lengths[part] for part in split_by_length(lengths, group_cost=512)] == groups
