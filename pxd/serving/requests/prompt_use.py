"""Counts how much of a prompt has been computed, across all attempts of one completion."""

from dataclasses import dataclass

from pxd.wire import Output


@dataclass
class PromptUse:
    """The first `num_read` tokens of a prompt are done, and `num_cached` of those cost nothing.

    The first attempt that computes anything says what was cached. What a later one computes again,
    or finds from its predecessors, changes neither count.
    """

    num_cached: int = 0
    num_read: int = 0

    def record(self, output: Output, num_tokens: int, output_start: int) -> None:
        """Take a head's report on a prompt of `num_tokens`; see `PreparedRequest.output_start`."""
        start, end = output.computed
        if output.tokens or output.finish:
            start = output.num_cached_tokens
            end = num_tokens if output.finish else output_start + output.index + len(output.tokens)
        end = min(end, num_tokens)
        if not self.num_read:
            self.num_cached = min(start, end)
        self.num_read = max(self.num_read, end)
