"""Shares the decodes and prefill work of each step among the sources (tenants) of requests."""

from collections import Counter
from collections.abc import Container, Iterable, Mapping

from pxd.engine.blocks import BLOCK_TOKENS
from pxd.engine.requests import Sequence

SHARED_DECODES = 16
"""The max decodes of one source in a step, while others use the pipeline."""


def for_shared_step(running: Iterable[Sequence]) -> list[Sequence]:
    """The sequences that the next step may serve while several sources use the pipeline.

    A source's only sequence gets steps of its own for its first token, if its prompt is short.
    Otherwise no source may make the step long with its decodes. Keeps the order of `running`.
    """
    sequences = list(running)
    counts = Counter(each.request.source for each in sequences)
    if first := [each for each in sequences if counts[each.request.source] == 1 and _is_new(each)]:
        return first
    decodes: Counter[str] = Counter()
    served = []
    for each in sequences:
        decodes[each.request.source] += each.can_decode
        if not each.can_decode or decodes[each.request.source] <= SHARED_DECODES:
            served.append(each)
    return served


class PromptCredit:
    """Limits each source's prompts to a budget of work per step, while other sources decode.

    A step takes at least a block of a prompt, which on a CPU costs as much as ten decodes. What
    exceeds the budget is a debt, which later steps pay off (deficit round robin, Shreedhar and
    Varghese 1995).
    """

    def __init__(self) -> None:
        self._debts: dict[str, float] = {}

    def debtors(self, running: Iterable[Sequence]) -> Container[str]:
        """The sources whose prompts have to wait. Debts that delay nobody are forgiven."""
        decoding = {
            each.request.source
            for each in running
            if (each.awaiting_token or each.can_decode) and not each.unscored
        }
        self._debts = {name: debt for name, debt in self._debts.items() if decoding - {name}}
        return self._debts

    def charge(self, work: Mapping[str, float], budget: float) -> None:
        """Record a step with so much `work` on the prompts of each source."""
        names = self._debts.keys() | work.keys()
        debts = {name: self._debts.get(name, 0) + work.get(name, 0) - budget for name in names}
        self._debts = {name: debt for name, debt in debts.items() if debt > 0}


def _is_new(sequence: Sequence) -> bool:
    """Whether it is ready to run, and at most two short steps from its first token."""
    if (
        len(sequence.tokens) > len(sequence.request.tokens)
        or sequence.unscored
        or not sequence.blocks
    ):
        return False
    return sequence.can_decode or 0 < sequence.prefill_left <= BLOCK_TOKENS
