"""Divides a limited amount fairly among its users."""


class Quota:
    """Grants at most `limit` in all, and to each holder at most as much as then remains free.

    A single holder can thus get half, and the next one at least half of the rest. As holders
    release and acquire again, their shares become equal (Choudhury and Hahne 1998). Nothing is
    reserved for holders that are absent.
    """

    def __init__(self, limit: int) -> None:
        self._free = limit
        self._usage: dict[str, int] = {}

    def acquire(self, holder: str, amount: int) -> bool:
        """Acquire `amount`. Returns False, and acquires nothing, if that exceeds the limits."""
        usage_after = self._usage.get(holder, 0) + amount
        free_after = self._free - amount
        if usage_after > free_after:
            return False
        self._free -= amount
        self._usage[holder] = usage_after
        return True

    def release(self, holder: str, amount: int) -> None:
        self._free += amount
        self._usage[holder] -= amount
        if not self._usage[holder]:
            del self._usage[holder]
