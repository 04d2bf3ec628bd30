"""A passing state decides neither a model's files nor its first placement."""

import pytest
from msgspec.structs import replace

from pxd.cluster.context_limits import context_limits
from pxd.cluster.former_members import make_former_member, make_tombstone
from pxd.cluster.membership.member_list import Member
from pxd.cluster.model_settings import SettingsTable
from pxd.cluster.model_spec import ModelSpec
from pxd.cluster.models_on_disk import ModelOnDisk
from pxd.cluster.records import Device, NodeRecord
from pxd.control.moves import rate_plan
from pxd.control.predict import make_idle_snapshot, predict
from pxd.control.usual_cluster import UsualCluster, find_usual_cluster
from pxd.model_options import ModelOptions
from pxd.models.catalog import find_catalog_entry
from pxd.models.file_choice import choose_files
from pxd.store.importers.source_resolver import _warn_of_awaited_memory
from pxd.units import GIB
from scripts.lib.docs import SETUPS, Setup, node

MODELS = ("qwen3.6:35b", "qwen3.8:27b", "qwen3.5:122b")
CLUSTERS = (
    *(setup for setup in SETUPS if len(setup.machines) > 1),
    Setup("M4 Pro 48 GB + 24 GB", (node("m4-pro-48"), node("m4-pro-24"))),
    Setup("RTX 4090 + RTX 3090", (node("rtx-4090"), node("rtx-3090"))),
)


def name_machines(*machines: NodeRecord) -> list[NodeRecord]:
    named = zip("abc", machines, strict=False)
    return [replace(record, id=name, name=name) for name, record in named]


def as_members(*records: NodeRecord) -> dict[str, Member]:
    """A later record replaces an earlier one with the same id."""
    return {record.id: Member(record, "alive", 0.0, 0) for record in records}


def make_states(records: list[NodeRecord], record: NodeRecord) -> dict[str, UsualCluster]:
    others = [other for other in records if other is not record]
    devices = tuple(replace(device, offer=device.offer // 3) for device in record.devices)
    busy = replace(record, devices=devices, slowdown=3.0)
    asleep = make_former_member(busy, "dead", 0, 0.0)
    return {
        "offline": find_usual_cluster(as_members(*others), [asleep]),
        "drained": find_usual_cluster(as_members(*others, replace(record, drain="graceful"))),
        "in use by other programs": find_usual_cluster(as_members(*others, busy)),
    }


@pytest.mark.slow
@pytest.mark.parametrize("setup", SETUPS, ids=lambda setup: setup.title)
def test_choose_files_ignores_asleep_drained_and_busy_machines(setup: Setup) -> None:
    records = name_machines(*setup.machines)
    for entry in map(find_catalog_entry, MODELS):
        idle = choose_files(entry, records)
        for record in records:
            for state, usual in make_states(records, record).items():
                choice = choose_files(entry, usual.nodes)
                assert (choice.repository, choice.kv_bits) == (idle.repository, idle.kv_bits), state


def test_describe_awaited_names_a_machine_only_if_the_model_needs_it() -> None:
    records = name_machines(node("m4-pro-24"), node("m4-pro-24"))
    for state, usual in make_states(records, records[0]).items():
        large = choose_files(find_catalog_entry("qwen3.6:35b"), usual.nodes)
        small = choose_files(find_catalog_entry("qwen3:8b"), usual.nodes)
        assert usual.describe_awaited(large.inputs, large.plan) == f"a ({state})"
        assert not usual.describe_awaited(small.inputs, small.plan)


def test_pull_that_awaits_a_machine_names_a_file_that_fits_without_it() -> None:
    asleep, awake = name_machines(node("m4-pro-24"), node("m4-pro-24"))
    usual = make_states([asleep, awake], asleep)["offline"]
    entry = find_catalog_entry("qwen3.6:35b")
    warning, advice = _warn_of_awaited_memory(entry, choose_files(entry, usual.nodes), usual)
    assert "a (offline)" in warning
    smaller = choose_files(entry, [awake]).repository.id
    assert advice.endswith(f"`pxd pull qwen3.6:35b --cancel`, then `pxd pull {smaller}`")


def test_pull_names_an_absent_machine_only_if_it_changes_the_files() -> None:
    for present, absent, is_named in (
        ("rtx-4090", "rtx-3090", True),
        ("m4-max-64", "m4-16", False),
    ):
        records = name_machines(node(absent), node(present))
        usual = make_states(records, records[0])["offline"]
        entry = find_catalog_entry("qwen3.6:35b")
        notes = " ".join(_warn_of_awaited_memory(entry, choose_files(entry, usual.nodes), usual))
        assert ("a (offline)" in notes) == is_named
        assert "forget" not in notes


def test_pull_that_awaits_a_machine_does_not_offer_the_same_file_as_smaller() -> None:
    records = name_machines(node("rtx-3060"), node("m4-16"), node("m4-16"))
    usual = make_states(records, records[0])["offline"]
    entry = find_catalog_entry("qwen3.8:27b")
    choice = choose_files(entry, usual.nodes)
    assert choose_files(entry, usual.present).repository == choice.repository
    _, advice = _warn_of_awaited_memory(entry, choice, usual)
    assert "pxd search" in advice


def test_usual_cluster_omits_a_forgotten_machine() -> None:
    gone = make_former_member(node("m4-16"), "dead", 0, 0.0)
    assert not find_usual_cluster({}, [make_tombstone(gone, 0.0)]).nodes


def test_usual_cluster_counts_ram_once_if_a_gpu_shares_it() -> None:
    gpu = Device(kind="vulkan", integrated=True, memory=64 * GIB, offer=44 * GIB)
    idle = NodeRecord(id="a", name="a", devices=(gpu, Device(memory=64 * GIB, offer=4 * GIB)))
    assert find_usual_cluster(as_members(idle)).nodes == [idle]


def rate_first_placement(spec: ModelSpec, *records: NodeRecord) -> tuple[int, float]:
    members = as_members(*records)
    model = predict(make_idle_snapshot(None, members, SettingsTable()), "m", spec, ModelOptions())
    return context_limits(model, members).advertised, rate_plan(model).workload_s


@pytest.mark.slow
@pytest.mark.parametrize("missing_layers", [0, 3], ids=["pulled", "still-pulling"])
@pytest.mark.parametrize("setup", CLUSTERS, ids=lambda setup: setup.title)
def test_first_placement_keeps_context_and_speed_wherever_the_files_are(
    setup: Setup, missing_layers: int
) -> None:
    records = name_machines(*setup.machines)
    cost = choose_files(find_catalog_entry("qwen3.6:35b"), records).inputs.model
    spec = replace(ModelSpec.from_costs(cost, None), revision="r")
    ranges = ((0, cost.layers - missing_layers),)
    copy = ModelOnDisk("m", "r", num_layers=cost.layers, layer_ranges=ranges)
    best_context, best_s = rate_first_placement(spec, *records)
    for record in records:
        context, seconds = rate_first_placement(spec, *records, replace(record, models=(copy,)))
        assert context >= best_context
        assert seconds <= 1.05 * best_s
