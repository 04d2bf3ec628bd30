"""Sums up what a running request has used, for the ledger of usage."""

from collections import Counter

from msgspec.structs import replace

from pxd.admin.usage.files import Counts
from pxd.api.dialects.base import ApiRequest, Choice, count_usage


class RequestUsage:
    """Follows the choices of one request. No count ever falls, and the last equal the response's.

    Measuring takes time only for the prompts that are open, since a request may have thousands.
    """

    def __init__(self, request: ApiRequest, *, counts_output: bool) -> None:
        self._n = request.n
        self._embeds = request.generation.embeds
        self._counts_output = counts_output and not self._embeds
        self._open: dict[int, list[Choice]] = {}
        """By the index of a prompt that is not done: its choices that have started."""
        self._num_ended = Counter[int]()
        self._settled = Counts()

    def on_start(self, choice: Choice) -> None:
        self._open.setdefault(choice.index // self._n, []).append(choice)

    def on_end(self, choice: Choice) -> None:
        prompt = choice.index // self._n
        self._num_ended[prompt] += 1
        if self._num_ended[prompt] == self._n:
            self._settled += count_usage(self._open.pop(prompt, ()), self._n)

    def close(self) -> None:
        """Note that no further choice will start."""
        while self._open:
            self._settled += count_usage(self._open.popitem()[1], self._n)

    def measure(self) -> Counts:
        total = self._settled
        for choices in self._open.values():
            counts = count_usage(choices, self._n)
            if sum(1 for choice in choices if choice.prompt_use.num_read) < self._n:
                # Another choice may yet compute what these have found in the cache.
                computed = counts.input_tokens - counts.cached_tokens
                counts = replace(counts, input_tokens=computed, cached_tokens=0)
            total += counts
        return Counts(
            requests=min(total.requests, 1),
            input_tokens=total.input_tokens,
            cached_tokens=0 if self._embeds else total.cached_tokens,
            output_tokens=total.output_tokens if self._counts_output else 0,
        )
