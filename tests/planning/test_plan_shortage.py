from pxd.planning.context import make_plan_settings
from pxd.planning.model import DeviceOffer, ModelCost, PlanSettings, Shortage
from pxd.planning.planner import plan_cluster
from pxd.planning.result import PlanInputs
from pxd.planning.shortage import find_shortage
from pxd.views.shortage import explain_shortage, format_gib_rounded_up, itemize_shortage

GIB = 2**30
SETTINGS = PlanSettings(weight_share=0.5, kv_share=0.5, min_kv_tokens=0)


def shortage(layers: int, layer_bytes: int, *nodes: DeviceOffer) -> Shortage:
    model = ModelCost(
        layer_bytes=(layer_bytes,) * layers,
        embedding_bytes=0,
        lm_head_bytes=0,
        tied=False,
        kv_bytes_per_token=(0,) * layers,
        splits=tuple(range(1, layers)),
    )
    plan = plan_cluster(PlanInputs(model=model, offers=nodes, settings=SETTINGS))
    assert not plan.pipelines
    assert plan.shortage is not None
    return plan.shortage


def list_gib(found: Shortage) -> list[str]:
    """Return the numbers that `pxd plan` prints, from what is needed to what is missing."""
    return [size.removesuffix(" GiB") for _, size in itemize_shortage(found)]


def test_shortage_reports_needed_offered_and_missing_memory() -> None:
    found = shortage(8, GIB, DeviceOffer("a", 5 * GIB), DeviceOffer("b", 6 * GIB))
    assert list_gib(found) == ["16.0", "11.0", "5.0"]
    assert found.missing_bytes == 5 * GIB
    assert found.missing_layers == 8 - 2 - 3


def test_itemize_shortage_lists_memory_taken_by_other_models_separately() -> None:
    found = shortage(2, GIB, DeviceOffer("a", 5 * GIB, taken=4 * GIB), DeviceOffer("b", GIB))
    assert list_gib(found) == ["5.0", "6.0", "4.0", "2.0", "3.0"]


def test_no_context_is_suggested_beyond_the_models_own() -> None:
    model = ModelCost(
        layer_bytes=(GIB,),
        embedding_bytes=0,
        lm_head_bytes=0,
        tied=False,
        kv_bytes_per_token=(2**15,),
        splits=(),
        context=8192,
    )
    inputs = PlanInputs(
        model=model, offers=(DeviceOffer("a", 4 * GIB),), settings=make_plan_settings(model, 2**20)
    )
    assert explain_shortage(plan_cluster(inputs).shortage, {}).endswith(
        "Use a shorter context: `--context 8192`"
    )


def test_needed_memory_scales_with_dequantisation_expansion() -> None:
    found = shortage(8, GIB, DeviceOffer("a", 16 * GIB, expansion=2.0))
    assert list_gib(found) == ["32.0", "16.0", "16.0"]
    assert found.missing_layers == 4


def test_itemize_shortage_adds_decimals_for_tiny_sizes() -> None:
    found = shortage(5, 333_000, DeviceOffer("a", 1_070_000))
    assert list_gib(found) == ["0.0032", "0.0010", "0.0022"]


def test_itemize_shortage_adds_decimals_to_all_sizes_for_small_deficit() -> None:
    found = shortage(8, GIB, DeviceOffer("a", 16 * GIB - 5_000_000))
    assert list_gib(found) == ["16.0000", "15.9953", "0.0047"]
    assert explain_shortage(found, {}) == "it needs 5 MiB more memory"


def test_shortage_without_nodes_says_no_machine_offers_memory() -> None:
    found = shortage(4, GIB)
    assert explain_shortage(found, {}) == "no machine offers any memory"
    assert found.missing_bytes == 8 * GIB


def test_shortage_caused_by_max_layers_names_the_option() -> None:
    found = shortage(
        6, GIB, DeviceOffer("a", 99 * GIB, max_layers=3), DeviceOffer("b", 99 * GIB, max_layers=2)
    )
    assert explain_shortage(found, {}) == (
        "1 of 6 layers do not fit: the 2 machines are limited to 5 by `--max-layers`"
    )
    assert found.missing_bytes == 2 * GIB


def test_one_limited_machine_is_named_instead_of_missing_memory() -> None:
    found = shortage(6, GIB, DeviceOffer("a", 8 * GIB), DeviceOffer("b", 8 * GIB, max_layers=1))
    assert explain_shortage(found, {}, "its disk") == (
        "1 of 6 layers do not fit: b is limited to 1 by its disk"
    )


def test_shortage_counts_fragmentation_if_layers_fit_only_in_total() -> None:
    found = shortage(3, 2 * GIB, DeviceOffer("a", 6 * GIB), DeviceOffer("b", 6 * GIB))
    assert list_gib(found) == ["14.0", "12.0", "2.0"]


def test_first_stage_that_fits_nowhere_does_not_count_the_whole_model_as_missing() -> None:
    model = ModelCost(
        layer_bytes=(GIB,) * 10,
        embedding_bytes=10 * GIB,
        lm_head_bytes=0,
        tied=False,
        kv_bytes_per_token=(2**19,) * 10,
        splits=tuple(range(1, 10)),
    )
    offers = tuple(DeviceOffer(name, 11 * GIB, overhead=GIB) for name in "abc")
    settings = PlanSettings(min_kv_tokens=1024, max_kv_tokens=1024)
    found = plan_cluster(PlanInputs(model=model, offers=offers, settings=settings)).shortage
    assert found is not None
    assert found.missing_layers == 10
    assert list_gib(found) == (["20.0", "5.0", "3.0", "6.5", "34.5", "33.0", "1.5"])
    # These lack only 0.5 GiB in sum. One more machine must not make the figure grow.
    fewer = (*offers[:2], DeviceOffer("c", 9 * GIB // 2))
    before = plan_cluster(PlanInputs(model=model, offers=fewer, settings=settings)).shortage
    assert before is not None
    assert before.missing_bytes >= found.missing_bytes


def test_needed_bytes_of_model_that_fits_are_weights_plus_kv_cache() -> None:
    model = ModelCost(
        layer_bytes=(GIB,) * 2,
        embedding_bytes=0,
        lm_head_bytes=0,
        tied=False,
        kv_bytes_per_token=(2**19,) * 2,
        splits=(),
    )
    settings = PlanSettings(min_kv_tokens=1024, max_kv_tokens=1024)
    inputs = PlanInputs(model=model, offers=(DeviceOffer("a", 64 * GIB),), settings=settings)
    assert find_shortage(inputs).needed_bytes == 3 * GIB


def test_format_gib_rounded_up_keeps_small_sizes_nonzero() -> None:
    assert format_gib_rounded_up(0, 2 * GIB) == ["0.0 GiB", "2.0 GiB"]
    assert format_gib_rounded_up(round(0.07513 * GIB)) == ["0.076 GiB"]
    assert format_gib_rounded_up(1) == ["0.000000001 GiB"]
