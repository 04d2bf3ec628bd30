"""The plan tells the scheduler what its links cost, and whether prompts share a pass."""

import pytest
from msgspec.structs import replace

from pxd.control.hypothetical_nodes import make_hypothetical_node
from pxd.control.inputs import inputs_from_records
from pxd.models.catalog import find_catalog_entry
from pxd.planning.links import Link
from pxd.planning.machines import find_machine
from pxd.planning.pass_cost import estimate_pass_cost
from pxd.scheduler.chunk_size import PassCost


def estimate(model: str, num_stages: int, gigabytes_per_s: float, cuts=(0, 20, 40)) -> PassCost:
    entry = find_catalog_entry(model)
    assert entry is not None
    nodes = [make_hypothetical_node(name, find_machine("rtx-4090"), ram_gib=64) for name in "ab"]
    inputs = inputs_from_records(model, entry.cost(entry.gguf[0]), nodes)
    inputs = replace(inputs, links=(Link(nodes[0].id, nodes[1].id, 0.001, gigabytes_per_s),))
    cards = [offer.id for offer in inputs.offers if offer.kind == "cuda"][:num_stages]
    placement = tuple((card, *cuts[index : index + 2]) for index, card in enumerate(cards))
    return estimate_pass_cost(inputs, placement, [0] * num_stages)


def test_link_cost_follows_the_bandwidth_between_stages() -> None:
    gigabit = estimate("llama3.3:70b", 2, gigabytes_per_s=0.117).link
    assert 0.5 < gigabit < 2, "a token of this model takes about as long on the link as in a card"
    assert estimate("llama3.3:70b", 2, gigabytes_per_s=1.17).link == pytest.approx(gigabit / 10)
    assert estimate("llama3.3:70b", 1, gigabytes_per_s=0.117).link == 0


def test_balance_compares_the_other_stages_with_the_slowest() -> None:
    assert estimate("llama3.3:70b", 2, gigabytes_per_s=1).balance == pytest.approx(1)
    uneven = estimate("llama3.3:70b", 2, gigabytes_per_s=1, cuts=(0, 10, 50))
    assert uneven.balance == pytest.approx(1 / 4)


def test_prompts_of_a_hybrid_model_take_a_pass_each() -> None:
    assert estimate("llama3.3:70b", 2, gigabytes_per_s=1).prompts_share_pass
    assert not estimate("qwen3.6:35b", 2, gigabytes_per_s=1).prompts_share_pass
