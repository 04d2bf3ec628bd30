"""A step's working memory follows the card, but never at the cost of a model that barely fits."""

from pxd.planning.working_memory import MAX_GROWTH, working_bytes_on
from tests.planning.clusters import GIB, model_of

MODEL = model_of(8)


def test_only_a_card_with_much_to_spare_gets_more_working_memory():
    needed = working_bytes_on(MODEL, "cuda")
    sizes = [
        working_bytes_on(MODEL, "cuda", MODEL.total_bytes + spare * GIB)
        for spare in (-1, 2, 16, 32, 1000)
    ]
    assert sizes == [needed, needed, needed, needed + GIB // 2, MAX_GROWTH * needed]
