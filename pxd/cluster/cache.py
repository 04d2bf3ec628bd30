"""Describes a stage's KV cache: as a plan asks for it, or as an executor has built it."""

import msgspec

from pxd.bounds import Count
from pxd.planning.model import NO_LAYOUT, Layout


class Cache(msgspec.Struct, frozen=True, omit_defaults=True):
    """See `StagePlan` for the fields."""

    kv_bytes: Count = 0
    context: Count = 0
    layout: Layout = NO_LAYOUT

    @property
    def is_fixed(self) -> bool:
        """Whether it is allocated whole, so that another size empties it."""
        return self.context > 0


def needs_resize(planned: Cache, asked: Cache, built: Cache) -> bool:
    """Whether an executor that was `asked` for a cache has yet to follow the `planned` one.

    A fixed cache is rebuilt only if it takes too much, holds too little, or `--parallel` has
    changed, and never for the same request twice.
    """
    if not built.is_fixed:
        return planned != asked
    if planned.layout.min_requests != asked.layout.min_requests:
        return True
    takes_too_much = 0 < planned.kv_bytes < min(built.kv_bytes, asked.kv_bytes)
    return takes_too_much or planned.context > max(built.context, asked.context)
