"""Groups decodes by the length of their contexts, for kernels that pad a batch to its longest."""

from collections.abc import Sequence


def split_by_length(lengths: Sequence[int], group_cost: int) -> list[slice]:
    """Divide `lengths`, which descend, into consecutive groups.

    A group ends where that saves more than `group_cost` positions of padding. So a chat does not
    pay for the context of an agent beside it.
    """
    groups = []
    start = 0
    for index, length in enumerate(lengths):
        # A new group from here on would spare this request and all shorter ones the difference.
        saved_padding = (lengths[start] - length) * (len(lengths) - index)
        if saved_padding > group_cost:
            groups.append(slice(start, index))
            start = index
    return [*groups, slice(start, len(lengths))]
