"""Keeps the latest conversations of the Responses API, each for the API key that had it.

An item is one message, tool call or tool result, as JSON. A stored response has all items of its
conversation so far. `owner` is the id of an API key; clients without one share the empty id.
"""

from collections import Counter, OrderedDict, defaultdict

import msgspec

MAX_STORED_BYTES = 40 << 20
"""The limit for all keys together. The key that stores most loses its oldest response first."""
ITEM_BYTES = 160
"""The memory that an item takes in addition to its JSON."""


class StoredResponse(msgspec.Struct, frozen=True):
    """A conversation as the JSON of its items."""

    items: list[bytes]
    items_by_id: dict[str, bytes]

    @property
    def overhead_bytes(self) -> int:
        """The bytes that this takes beyond its items' JSON."""
        return ITEM_BYTES * len(self.items) + sum(map(len, self.items_by_id))

    @property
    def fits_in_store(self) -> bool:
        return sum(map(len, self.items)) + self.overhead_bytes <= MAX_STORED_BYTES


class _Responses:
    """The responses of one key, the least recently used first.

    Equal items are stored once, because each response of a conversation has all its earlier images.
    """

    def __init__(self) -> None:
        self.by_id: OrderedDict[str, StoredResponse] = OrderedDict()
        self.num_bytes = 0
        self._interned_items: dict[bytes, bytes] = {}
        """Maps each item to itself, to find the one shared copy of equal bytes."""
        self._ref_counts: Counter[bytes] = Counter()

    def add(self, response_id: str, stored: StoredResponse) -> None:
        new_items = set(stored.items).difference(self._interned_items)
        self.num_bytes += stored.overhead_bytes + sum(map(len, new_items))
        items = [self._interned_items.setdefault(item, item) for item in stored.items]
        self._ref_counts.update(items)
        items_by_id = {
            name: self._interned_items[item] for name, item in stored.items_by_id.items()
        }
        self.by_id[response_id] = StoredResponse(items, items_by_id)

    def drop_oldest(self) -> None:
        _, stored = self.by_id.popitem(last=False)
        self.num_bytes -= stored.overhead_bytes
        for item in stored.items:
            self._ref_counts[item] -= 1
            if not self._ref_counts[item]:
                del self._ref_counts[item], self._interned_items[item]
                self.num_bytes -= len(item)


class ResponseStore:
    def __init__(self) -> None:
        self._owners: defaultdict[str, _Responses] = defaultdict(_Responses)

    def get(self, owner: str, response_id: str) -> StoredResponse | None:
        """Return a stored response, or None if it was evicted or belongs to another key."""
        responses = self._owners.get(owner)
        if responses is None or response_id not in responses.by_id:
            return None
        responses.by_id.move_to_end(response_id)
        return responses.by_id[response_id]

    def add(self, owner: str, response_id: str, stored: StoredResponse) -> None:
        owners = self._owners
        owners[owner].add(response_id, stored)
        while sum(responses.num_bytes for responses in owners.values()) > MAX_STORED_BYTES:
            largest = max(owners, key=lambda name: owners[name].num_bytes)
            owners[largest].drop_oldest()
            if not owners[largest].by_id:
                del owners[largest]
