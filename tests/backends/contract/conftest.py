from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from pxd.cluster.executor_kinds import EXECUTOR_KINDS
from pxd.executors.executor_choice import installed_kinds
from tests.backends import toy
from tests.simulated_card.card import SimulatedCard, skip_without_card
from tests.support import gpu_under_test

CUDA = ["torch on cuda"] if "torch" in installed_kinds() else []
CARD = "llama.cpp on card"
CARD_SAMPLE = ("decode_together", "live_or_released_blocks", "draft_tokens_share_a_step")
LONG = ("identical_across_splits", "after_reopening_the_request")
KINDS = [gpu_under_test.KIND] if gpu_under_test.KIND else [*installed_kinds(), *CUDA, CARD, "toy"]
SGLANG_ON_GPU = (
    *CARD_SAMPLE,
    "invalid_step_is_rejected",
    "mix_prefill_and_decode",
    "new_session_drops",
    "rolled_back_and_only_once",
    "round_trip_is_bit_exact",
)
"""On a GPU, SGLang takes half a minute to load a stage. These tests share few stages."""
SHARED_ENGINE = (
    "invalid_step_is_rejected",
    "step_before_load",
    "too_many_samples",
    "with_penalties_is_rejected",
)
"""`Engine` refuses these steps before it calls a backend, so the toy and MLX stand for all."""


@pytest.fixture(scope="module", params=KINDS)
def kind(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        patch.setitem(EXECUTOR_KINDS, "toy", toy.KIND)
        if request.param in CUDA:
            from tests.backends.torch.cuda_double import pretend_cuda

            stack.enter_context(pretend_cuda())
        if request.param == CARD:
            skip_without_card()
            # It holds the engines of a whole module.
            card = SimulatedCard(tmp_path_factory.mktemp("card"), mib=1 << 20)
            stack.enter_context(card.plugged_in())
        yield request.param.split()[0]


def pytest_itemcollected(item: pytest.Item) -> None:
    if any(name in item.name for name in ("torch", "toy", CARD)):
        item.add_marker(pytest.mark.slow)
    is_long_on_card = CARD in item.name and not any(name in item.name for name in CARD_SAMPLE)
    if is_long_on_card or "on cuda" in item.name:
        item.add_marker(pytest.mark.extended)


def _repeats_shared_engine(item: pytest.Item) -> bool:
    if gpu_under_test.KIND or not item.nodeid.startswith("tests/backends/contract/"):
        return False
    is_shared = any(name in item.name for name in SHARED_ENGINE)
    return is_shared and item.callspec.params["kind"] not in ("toy", "mlx")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """The stand-in for CUDA is eight times slower than a CPU. So it runs only the first case of
    each test, except for those that sample thousands of tokens. `-k cuda` asks for all."""
    if gpu_under_test.KIND == "sglang":
        items[:] = [item for item in items if any(name in item.name for name in SGLANG_ON_GPU)]
    repeated = {item for item in items if _repeats_shared_engine(item)}
    config.hook.pytest_deselected(items=[*repeated])
    items[:] = [item for item in items if item not in repeated]
    if "cuda" in config.option.keyword:
        return
    on_cuda = [item for item in items if CUDA and CUDA[0] in item.name]
    first = {item.nodeid.partition("[")[0]: item for item in reversed(on_cuda)}
    further = {*on_cuda} - {item for name, item in first.items() if not name.endswith(LONG)}
    config.hook.pytest_deselected(items=[*further])
    items[:] = [item for item in items if item not in further]
