"""Keeps the latest conversations of the Responses API, each for the API key that had it."""

from collections import Counter, OrderedDict, defaultdict

import msgspec

MAX_STORED_BYTES = 16 << 20
"""Of all keys together. The key that stores most loses its oldest response first."""
ITEM_BYTES = 160
"""What an item takes beside its JSON."""


class StoredResponse(msgspec.Struct, frozen=True):
    """A conversation as the JSON of its items. `named` are those that have an id."""

    items: list[bytes]
    named: dict[str, bytes]

    @property
    def size(self) -> int:
        return sum(map(len, self.items)) + ITEM_BYTES * len(self.items) + sum(map(len, self.named))


class ResponseStore:
    def __init__(self) -> None:
        self._stored: defaultdict[str, OrderedDict[str, StoredResponse]] = defaultdict(OrderedDict)
        self._sizes: Counter[str] = Counter()

    def get(self, owner: str, response: str) -> StoredResponse | None:
        """None if it is forgotten, or belongs to somebody else."""
        own = self._stored.get(owner)
        if own is None or response not in own:
            return None
        own.move_to_end(response)
        return own[response]

    def add(self, owner: str, response: str, stored: StoredResponse) -> None:
        self._stored[owner][response] = stored
        self._sizes[owner] += stored.size
        while self._sizes.total() > MAX_STORED_BYTES:
            [(largest, _)] = self._sizes.most_common(1)
            self._sizes[largest] -= self._stored[largest].popitem(last=False)[1].size
            if not self._stored[largest]:
                del self._stored[largest], self._sizes[largest]
