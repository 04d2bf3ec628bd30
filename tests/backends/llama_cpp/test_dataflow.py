"""The choice of a cut, on graphs that are written by hand or drawn at random."""

from typing import NamedTuple

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from pxd.backends.llama_cpp.dataflow import Cut, Dataflow


class Node(NamedTuple):
    operands: tuple[int, ...] = ()
    layer: int | None = None  # whose weights or cache it reads
    nbytes: int = 100
    root: int | None = None
    is_view: bool = False


def build(*nodes: Node) -> Dataflow:
    edges = [(source, user) for user, node in enumerate(nodes) for source in node.operands]
    reads = [(reader, node.layer) for reader, node in enumerate(nodes) if node.layer is not None]
    sources, users = np.array(edges).T
    readers, read_layers = np.array(reads).T
    return Dataflow(
        nbytes=np.array([node.nbytes for node in nodes]),
        roots=np.array([i if node.root is None else node.root for i, node in enumerate(nodes)]),
        is_view=np.array([node.is_view for node in nodes]),
        sources=sources,
        users=users,
        readers=readers,
        read_layers=read_layers,
    )


DRAWN = (
    Node(),  # 0 positions
    Node((0,)),  # 1 mask
    Node(layer=0),  # 2 embeddings
    Node((1, 2), layer=0),  # 3 attention
    Node((2, 3)),  # 4 sum
    Node((1, 4), layer=1),  # 5 attention
    Node((2, 5)),  # 6 sum
    Node((6,)),  # 7 logits
)
"""The graph in the docstring of `dataflow.py`."""


def test_hidden_state_and_embeddings_cross_and_both_stages_compute_the_mask() -> None:
    graph = build(*DRAWN)
    assert graph.find_cut(1) == Cut(5, [2, 4])
    assert np.flatnonzero(graph.find_computed(0, 5)).tolist() == [0, 1, 2, 3, 4]
    assert np.flatnonzero(graph.find_computed(5, 8)).tolist() == [0, 1, 5, 6, 7]


def test_cut_lies_where_the_fewest_bytes_cross() -> None:
    graph = build(Node(layer=0), Node((0,), nbytes=10), Node((1,)), Node((2,), layer=1))
    assert graph.find_cut(1) == Cut(2, [1])


def test_no_cut_between_layers_that_share_a_cache() -> None:
    assert build(*DRAWN, Node((7,), layer=0)).find_cut(1) is None


def test_root_of_a_view_crosses_and_the_view_goes_to_the_later_stage() -> None:
    graph = build(Node(layer=0), Node((0,), root=0, is_view=True), Node((1,), layer=1))
    assert graph.find_cut(1) == Cut(1, [0])


def test_write_to_a_cache_after_the_layers_output_stays_with_its_layer() -> None:
    cache_view = Node(layer=0, is_view=True)
    graph = build(Node(layer=0), Node((0,)), cache_view, Node((0, 2)), Node((1,), layer=1))
    assert graph.find_cut(1) == Cut(4, [1])


def test_what_follows_from_an_overwritten_constant_is_not_local() -> None:
    overwrite = Node((0, 1), root=0)
    graph = build(
        Node(), Node(layer=0), overwrite, Node((0,)), Node((2,), layer=0), Node((3, 4), layer=1)
    )
    assert graph.find_cut(1) == Cut(5, [3, 4])


@given(st.data())
def test_each_stage_has_all_its_operands_and_reads_only_its_layers(data: st.DataObject) -> None:
    nodes = [Node()]
    for layer in (0, None, None, 0, None, None, None, 1, None, 1):
        operands = data.draw(st.sets(st.integers(0, len(nodes) - 1), min_size=1, max_size=3))
        nodes.append(Node(tuple(operands), layer, data.draw(st.integers(0, 3))))
    graph = build(*nodes)
    cut = graph.find_cut(1)
    assert cut
    first = set(np.flatnonzero(graph.find_computed(0, cut.position)).tolist())
    second = set(np.flatnonzero(graph.find_computed(cut.position, len(nodes))).tolist())
    assert first >= set(cut.crossing)
    assert len(nodes) - 1 in second
    for layer, (computed, received) in enumerate([(first, []), (second, cut.crossing)]):
        for number in computed:
            assert nodes[number].layer in (layer, None)
            assert computed.union(received) >= set(nodes[number].operands)
