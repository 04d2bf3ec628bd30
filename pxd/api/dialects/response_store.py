"""Keeps the latest conversations of the Responses API, each for the API key that had it."""

from collections import Counter, OrderedDict, defaultdict

import msgspec

MAX_STORED_BYTES = 40 << 20
"""Of all keys together. The key that stores most loses its oldest response first."""
ITEM_BYTES = 160
"""What an item takes beside its JSON."""


class StoredResponse(msgspec.Struct, frozen=True):
    """A conversation as the JSON of its items. `named` are those that have an id."""

    items: list[bytes]
    named: dict[str, bytes]

    @property
    def overhead(self) -> int:
        return ITEM_BYTES * len(self.items) + sum(map(len, self.named))

    @property
    def fits(self) -> bool:
        return sum(map(len, self.items)) + self.overhead <= MAX_STORED_BYTES


class _Responses:
    """Those of one key, the least recently used first. They share equal items: each response of a
    conversation has all its earlier images."""

    def __init__(self) -> None:
        self.by_id: OrderedDict[str, StoredResponse] = OrderedDict()
        self.size = 0
        self._items: dict[bytes, bytes] = {}
        self._uses: Counter[bytes] = Counter()

    def add(self, response: str, stored: StoredResponse) -> None:
        self.size += stored.overhead + sum(map(len, {*stored.items}.difference(self._items)))
        items = [self._items.setdefault(item, item) for item in stored.items]
        self._uses.update(items)
        named = {name: self._items[item] for name, item in stored.named.items()}
        self.by_id[response] = StoredResponse(items, named)

    def drop_oldest(self) -> None:
        _, stored = self.by_id.popitem(last=False)
        self.size -= stored.overhead
        for item in stored.items:
            self._uses[item] -= 1
            if not self._uses[item]:
                del self._uses[item], self._items[item]
                self.size -= len(item)


class ResponseStore:
    def __init__(self) -> None:
        self._owners: defaultdict[str, _Responses] = defaultdict(_Responses)

    def get(self, owner: str, response: str) -> StoredResponse | None:
        """None if it is forgotten, or belongs to somebody else."""
        own = self._owners.get(owner)
        if own is None or response not in own.by_id:
            return None
        own.by_id.move_to_end(response)
        return own.by_id[response]

    def add(self, owner: str, response: str, stored: StoredResponse) -> None:
        owners = self._owners
        owners[owner].add(response, stored)
        while sum(each.size for each in owners.values()) > MAX_STORED_BYTES:
            largest = max(owners, key=lambda name: owners[name].size)
            owners[largest].drop_oldest()
            if not owners[largest].by_id:
                del owners[largest]
