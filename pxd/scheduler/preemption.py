"""Chooses which requests to preempt when KV blocks or slots run out.

Tenants get max-min fair shares: one that holds more gives way to one that holds less. Its
first sequence never gives way to a new request, since computing a long prompt again costs more than
the wait. That sequence can be preempted only if the running ones outgrow the cache together.

Background sequences give way to all others first, and never displace one of those.

A preempted sequence loses its blocks, and is computed again later. Only an idle one, with no rows
in flight, can be preempted. A slot is a place among the running sequences.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from collections.abc import Sequence as Items

from pxd.scheduler.requests import Sequence


def rank(sequence: Sequence) -> tuple[int, int]:
    """Return the sort key for preemption: the highest rank is preempted first.

    Every preemption lowers a sequence's rank, so that urgent requests cannot starve it.
    """
    return sequence.request.priority - sequence.num_preemptions, sequence.admission_order


def choose_victim_for_decode(sequence: Sequence, running: Items[Sequence]) -> Sequence | None:
    """Choose a sequence to preempt so that `sequence` gets another block; perhaps itself.

    Returns None if it has to wait for steps in flight. One sequence is always spared, so the
    pipeline makes progress.
    """
    if background := [seq for seq in running if seq.is_background]:
        if not sequence.is_background:
            return choose_least_urgent(background)
        running = background
    tenants = _group_by_tenant(running)
    largest = max(tenants.values(), key=_count_blocks)
    if len(tenants) > 1 and len(largest) > 1:
        # The tenant with the most blocks gives way, except for its first sequence.
        candidates = largest[1:]
    else:
        # Only the sequence itself, or a less urgent one, gives way.
        candidates = [seq for seq in running if rank(seq) >= rank(sequence)]
    return choose_least_urgent(candidates)


def choose_least_urgent(candidates: Iterable[Sequence]) -> Sequence | None:
    """Return the idle candidate to preempt first, if any is idle."""
    return max((seq for seq in candidates if seq.is_idle), key=rank, default=None)


def choose_victims_for_admission(
    running: Iterable[Sequence],
    tenant: str,
    blocks: int,
    *,
    missing_blocks: int,
    missing_slots: int,
    ref_count: Callable[[int], int],
    only_idle: bool = True,
) -> list[Sequence]:
    """Choose sequences to preempt for a new sequence of `tenant` that needs `blocks` blocks.

    Returns none unless they free all that is missing. A slot is a place among the running
    sequences. `ref_count` says how many sequences share a block.
    """
    tenants = _group_by_tenant(running)
    same_tenant = tenants.pop(tenant, [])
    chosen: list[Sequence] = []
    while missing_blocks > 0 or missing_slots > 0:
        # Shares are measured in whichever resource is missing.
        share_of: Callable[[Items[Sequence]], int]
        if missing_slots > 0:
            share_of = len
            wanted_share = len(same_tenant) + 1
        else:
            share_of = _count_blocks
            wanted_share = _count_blocks(same_tenant) + blocks
        candidates: list[tuple[int, Sequence]] = []
        for sequences in tenants.values():
            share = share_of(sequences)
            if share > wanted_share:
                others = (seq for seq in sequences[1:] if seq.is_idle or not only_idle)
                candidates += [(share, seq) for seq in others]
        if not candidates:
            return []
        # Take the least urgent sequence of the tenant with the largest share.
        _, victim = max(candidates, key=lambda pair: (pair[0], rank(pair[1])))
        tenants[victim.request.tenant].remove(victim)
        chosen.append(victim)
        num_freed = sum(1 for block in victim.blocks if ref_count(block) == 1)
        # Admission also leaves one block for each running sequence.
        missing_blocks -= num_freed + 1
        missing_slots -= 1
    return chosen


def _group_by_tenant(running: Iterable[Sequence]) -> dict[str, list[Sequence]]:
    """Each tenant's sequences, by rank."""
    tenants = defaultdict(list)
    for sequence in sorted(running, key=rank):
        tenants[sequence.request.tenant].append(sequence)
    return tenants


def _count_blocks(sequences: Items[Sequence]) -> int:
    return sum(len(sequence.blocks) for sequence in sequences)
