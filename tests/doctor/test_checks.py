"""The smaller checks, each both ways."""

import time
from importlib import metadata
from pathlib import Path

import msgspec
import pytest

from pxd.api_types.status import ModelView
from pxd.cluster.models_on_disk import ModelOnDisk
from pxd.cluster.records import Device
from pxd.cluster.reports import StageReport
from pxd.doctor import (
    clocks,
    cluster_health,
    disk_and_memory,
    executor_check,
    refused_peers,
    slow_links,
    versions_and_files,
)
from pxd.doctor.disk_and_memory import DiskAndMemory
from pxd.doctor.facts import Peer
from pxd.executors import unusable_gpu
from pxd.machine import hardware
from pxd.p2p.connect.refusals import Refusal
from pxd.p2p.measure.clock_offset import ClockOffset
from pxd.settings import DataFiles
from pxd.views import formats
from tests.api.fakes import node

from .fakes import IDS, facts, levels, only, peer, record, status

BEN, CARL, DORA = (peer(n, f"10.0.0.{i}") for i, n in enumerate(("ben", "carl", "dora"), 2))
GIB = 1 << 30


def test_check_daemon_reports_ok_for_a_healthy_cluster() -> None:
    found = cluster_health.check_daemon(facts(BEN, CARL))
    assert levels(found) == {"node": "ok", "leader": "ok", "nodes": "ok"}
    assert "version 0.1.0" in found[0].text
    assert "this machine leads" in found[1].text
    assert "3 machines" in found[2].text


@pytest.mark.parametrize(("uptime", "level"), [(5.0, "note"), (300.0, "problem")])
def test_check_daemon_missing_leader_is_a_note_at_startup_then_a_problem(
    uptime: float, level: str
) -> None:
    found = cluster_health.check_daemon(facts(status=status(leader=None, uptime=uptime)))
    assert levels(found)["leader"] == level


def test_check_daemon_warns_of_an_offline_node_dropped_from_membership() -> None:
    found = cluster_health.check_daemon(facts(status=status(nodes=[node("ben", state="dead")])))
    assert (found[-1].level, found[-1].text) == ("warning", "ben has been offline for 75 s")


@pytest.mark.parametrize(
    ("other", "level", "words"),
    [
        (
            peer("ben", state="suspect", seconds_in_state=12.0),
            "warning",
            "no response from ben for 12 s",
        ),
        (peer("ben", host=None), "warning", "no connection with ben"),
    ],
)
def test_check_daemon_warns_of_suspect_or_unconnected_peers(
    other: Peer, level: str, words: str
) -> None:
    found = cluster_health.check_daemon(facts(other))
    assert levels(found)["nodes"] == level
    assert words in found[-1].text


def test_check_daemon_shows_the_nodes_own_problem_as_a_warning() -> None:
    found = cluster_health.check_daemon(
        facts(own_record=record("me", problem="comes to another plan"))
    )
    assert levels(found)["node"] == "warning"
    assert found[1].text == "comes to another plan"


@pytest.mark.parametrize(
    ("state", "level"),
    [("serving", "ok"), ("loading", "note"), ("no_memory", "warning"), ("failed", "problem")],
)
def test_check_models_maps_model_state_to_finding_level(state: str, level: str) -> None:
    more = {"layers": 8, "pipelines": []}
    view = ModelView(name="m", state=state, reason="2 GiB missing", **more)  # type: ignore[arg-type]
    found = only(cluster_health.check_models(facts(status=status(models=[view]))))
    assert found.level == level
    assert ("2 GiB missing" in found.text) is (state != "serving")


def test_check_models_notes_no_model_and_flags_a_failed_stage() -> None:
    assert only(cluster_health.check_models(facts(status=status(models=[])))).level == "note"
    stage = StageReport(
        model="demo", pipeline="p", start=0, end=3, state="failed", reason="out of memory"
    )
    found = cluster_health.check_models(facts(own_record=record("me", stages=(stage,))))
    assert levels(found) == {"model": "problem"}
    assert "out of memory" in found[1].text


def refusal(reason: str, age: float = 5.0, **more: str) -> Refusal:
    fields = {"address": "10.0.0.9", "peer": IDS["evil"]} | more
    return Refusal(reason=reason, at=time.time() - age, **fields)


def test_check_refusals_ignores_stale_resolved_and_timeout_refusals() -> None:
    assert "same cluster key as ben" in only(refused_peers.check_refusals(facts(BEN))).text
    assert only(refused_peers.check_refusals(facts())).level == "ok"
    old = facts(BEN, refusals=(refusal("wrong-key", age=601),))
    assert levels(refused_peers.check_refusals(old)) == {"cluster-key": "ok"}
    inside = facts(BEN, refusals=(refusal("wrong-key", peer=BEN.id),))
    assert levels(refused_peers.check_refusals(inside)) == {"cluster-key": "ok"}
    unreachable = facts(BEN, refusals=(refusal("no answer within 5 s"),))
    assert levels(refused_peers.check_refusals(unreachable)) == {"cluster-key": "ok"}


def test_check_refusals_reports_a_wrong_key_peer_and_suggests_invite() -> None:
    twice = (refusal("wrong-key", 60, address="10.0.0.9:8471"), refusal("wrong-key", 3))
    found = only(refused_peers.check_refusals(facts(BEN, refusals=twice)))
    assert found.level == "problem"
    assert "10.0.0.9 (~EEEEE) has a different key" in found.text
    assert "last 3 s ago" in found.text
    assert "`pxd invite` here" in found.remedy
    assert "pxd join CODE" in found.remedy.splitlines()


def test_check_refusals_tells_a_lone_node_with_wrong_key_to_join() -> None:
    here = facts(refusals=(refusal("wrong-key"), refusal("wrong-key", address="x", peer="y")))
    found = only(refused_peers.check_refusals(here))
    assert "have different keys" in found.text
    assert "`pxd invite` there" in found.remedy
    assert "pxd join CODE --data-dir /nowhere/pxd" in found.remedy.splitlines()


@pytest.mark.parametrize(
    ("reason", "check", "level"),
    [
        ("old-key", "cluster-key", "problem"),
        ("banned", "access", "warning"),
        ("too-many-failures", "access", "warning"),
    ],
)
def test_check_refusals_splits_the_refusal_message_into_text_and_remedy(
    reason: str, check: str, level: str
) -> None:
    refused = refusal(reason, message="refused 10.0.0.9: it is odd; mend it with `this`; or that")
    found = refused_peers.check_refusals(facts(BEN, refusals=(refused,)))
    assert levels(found)[check] == level
    assert found[-1].text == "refused 10.0.0.9: it is odd (5 s ago)"
    assert found[-1].remedy == "mend it with `this`; or that"


def test_check_versions_suggests_update_on_the_older_live_node() -> None:
    assert only(versions_and_files.check_versions(facts(BEN))).text == "pxd 0.1.0 on 2 machines"
    old = msgspec.structs.replace(BEN, record=record("ben", pxd="0.0.9"))
    found = only(versions_and_files.check_versions(facts(old, CARL)))
    assert found.level == "warning"
    assert found.text == "this machine and carl with pxd 0.1.0, ben with pxd 0.0.9"
    assert found.remedy == "run `pxd update` on ben"
    new = msgspec.structs.replace(BEN, record=record("ben", pxd="0.10.0"))
    assert (
        only(versions_and_files.check_versions(facts(new))).remedy
        == "run `pxd update` on this machine"
    )
    gone = msgspec.structs.replace(old, state="dead")
    assert only(versions_and_files.check_versions(facts(gone))).level == "ok"


@pytest.mark.parametrize("version", ["0.1.0.dev20261226005700+g282a1af", "9 and nonsense", ""])
def test_check_versions_ranks_dev_and_invalid_versions_below_the_release(version: str) -> None:
    ben = msgspec.structs.replace(BEN, record=record("ben", pxd=version))
    assert only(versions_and_files.check_versions(facts(ben))).remedy == "run `pxd update` on ben"


def holding(who: Peer, revision: str) -> Peer:
    return msgspec.structs.replace(
        who,
        record=record(who.name, models=(ModelOnDisk("demo", revision), ModelOnDisk("other"))),
    )


def test_check_models_warns_if_revisions_differ_between_nodes() -> None:
    own = record("me", models=(ModelOnDisk("demo", "aaa"),))
    same = facts(holding(BEN, "aaa"), own_record=own)
    assert (
        only(versions_and_files.check_models(same)).text
        == "same revision of demo on this machine and ben"
    )
    differ = only(
        versions_and_files.check_models(
            facts(holding(BEN, "bbb"), holding(CARL, "aaa"), own_record=own)
        )
    )
    assert differ.level == "warning"
    assert "`pxd pull demo`" in differ.remedy
    assert differ.details == ("aaa: this machine and carl", "bbb: ben")
    assert versions_and_files.check_models(facts(BEN)) == []


def test_check_files_flags_a_missing_path_unless_a_node_has_the_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gone = str(tmp_path / "gone")
    assert only(versions_and_files.check_files(facts(), {"gone": gone})).level == "problem"
    made_here = facts(
        own_record=record("me", models=(ModelOnDisk("gone", num_layers=1, layer_ranges=((0, 1),)),))
    )
    assert versions_and_files.check_files(made_here, {"gone": gone}) == []
    holder = msgspec.structs.replace(
        BEN,
        record=record("ben", models=(ModelOnDisk("gone", num_layers=1, layer_ranges=((0, 1),)),)),
    )
    both = facts(holder, own_record=made_here.own_record)
    assert versions_and_files.check_files(both, {"gone": gone}) == []
    coming = only(versions_and_files.check_files(facts(holder, CARL), {"gone": gone}))
    assert (coming.level, "from ben" in coming.text) == ("note", True)
    from huggingface_hub import constants

    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    assert only(versions_and_files.check_files(facts(), {"model": "some/model"})).level == "note"


def offsets(**seconds: float) -> dict[str, ClockOffset]:
    return {name: ClockOffset(offset, 0.002) for name, offset in seconds.items()}


def test_check_clocks_accepts_small_offsets() -> None:
    found = only(clocks.check_clocks(offsets(ben=0.1, carl=-1.5)))
    assert found.level == "ok"
    assert "3 machines agree to within 1.5 s" in found.text


def test_check_clocks_warns_of_a_large_offset() -> None:
    found = only(clocks.check_clocks(offsets(ben=7.0)))
    assert found.level == "warning"
    assert found.text == "clocks differ: ben is 7 s ahead of this machine"


def test_check_clocks_blames_the_clock_that_differs_from_the_majority() -> None:
    found = only(clocks.check_clocks(offsets(ben=-40.0, carl=0.0, dora=0.1)))
    assert "ben is 40 s behind this machine" in found.text
    found = only(clocks.check_clocks(offsets(ben=40.0, carl=41.0, dora=40.5)))
    assert "this machine's clock is 40 s behind most others" in found.text


def test_check_clocks_discounts_measurement_uncertainty() -> None:
    assert only(clocks.check_clocks({"ben": ClockOffset(2.5, 1.0)})).level == "ok"


def test_check_clocks_gives_a_note_without_offsets() -> None:
    assert only(clocks.check_clocks({})).level == "note"
    assert only(clocks.check_clocks(None)).level == "note"


def test_check_links_lists_fast_links_as_ok() -> None:
    near = msgspec.structs.replace(CARL, rtt=0.0001, bandwidth=1.25)
    found = only(slow_links.check_links(facts(BEN, near)))
    assert found.level == "ok"
    assert found.details == (
        "ben: 0.40 ms, bandwidth not measured yet",
        "carl: 0.10 ms, 1.25 GB/s",
    )
    assert slow_links.check_links(facts()) == []


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"rtt": 0.02}, "high latency to ben (over 5 ms"),
        ({"bandwidth": 0.01}, "less than 0.05 GB/s to ben"),
        ({"relayed": True}, "ben can be reached only through a relay"),
    ],
)
def test_check_links_notes_high_latency_low_bandwidth_or_relay(
    changes: dict[str, object], words: str
) -> None:
    far = msgspec.structs.replace(BEN, **changes)
    found = only(slow_links.check_links(facts(CARL, far)))
    assert found.level == "note"
    assert words in found.text
    assert found.details[0].startswith(("ben", "carl"))


def test_check_links_lists_slowest_first_and_truncates() -> None:
    crowd = [
        msgspec.structs.replace(BEN, id=f"{n}", name=f"n{n}", rtt=n / 10_000) for n in range(20)
    ]
    details = only(slow_links.check_links(facts(*crowd))).details
    assert details[0].startswith("n19")
    assert len(details) == slow_links.MAX_LISTED_PEERS + 1
    assert "4 more" in details[-1]


def the_machine(**more: object) -> DiskAndMemory:
    fields = {
        "data_dir": Path("/d"),
        "data_free": 50 * GIB,
        "cache_dir": Path("/c"),
        "cache_free": 50 * GIB,
        "total": 32 * GIB,
        "available": 20 * GIB,
        "swapped": 0,
        "pxd_resident": 4 * GIB,
    }
    return DiskAndMemory(**(fields | more))  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("more", "level"),
    [
        ({}, "ok"),
        ({"data_free": 1 << 20}, "problem"),
        ({"cache_free": GIB}, "note"),
    ],
)
def test_check_disk_flags_a_full_data_dir_and_notes_a_low_cache_dir(
    more: dict[str, object], level: str
) -> None:
    assert only(disk_and_memory.check_disk(the_machine(**more))).level == level


@pytest.mark.parametrize(
    ("more", "offered", "level"),
    [
        ({}, 24 * GIB, "ok"),
        ({"available": 19 * GIB}, 24 * GIB, "warning"),
        ({"available": 19 * GIB}, None, "ok"),
        ({"swapped": 4 * GIB}, 24 * GIB, "note"),
    ],
)
def test_check_memory_warns_if_offer_exceeds_available_and_notes_swap(
    more: dict[str, object], offered: int | None, level: str
) -> None:
    assert levels(disk_and_memory.check_memory(the_machine(**more), offered)) == {"memory": level}


def test_check_memory_suggests_a_memory_setting_that_fits() -> None:
    [found] = disk_and_memory.check_memory(the_machine(available=19 * GIB), 24 * GIB)
    assert "pxd config memory 23" in found.remedy


def test_disk_and_memory_checks_tolerate_missing_measurements() -> None:
    assert only(disk_and_memory.check_disk(None)).level == "note"
    assert disk_and_memory.check_memory(None, None) == []


def test_measure_disk_and_memory_works_before_the_data_dir_exists(tmp_path: Path) -> None:
    here = disk_and_memory.measure(DataFiles(tmp_path / "not" / "made" / "yet"))
    assert here.data_free
    assert 0 < here.pxd_resident < here.total


def test_check_executors_reports_a_working_executor_or_a_problem(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(executor_check, "is_installed", lambda kind: kind != "torch")
    works = Device(kind="cpu", name="EPYC", tflops=0.5, bandwidth=20, executors=("mlx",))
    found = only(executor_check.check_executors(works))
    assert (found.level, found.text) == (
        "ok", "mlx works on cpu: EPYC (500 GFLOP/s, 20 GB/s)")  # fmt: skip
    assert found.details[0] == "torch: not installed"
    assert found.details[1].startswith("sglang: installed, but not chosen")
    assert only(executor_check.check_executors(None, "no module named mlx")).level == "problem"
    assert only(executor_check.check_executors(Device())).level == "problem"


@pytest.mark.parametrize(
    ("version", "gpu", "words", "remedy"),
    [
        ("", "NVIDIA", "PyTorch is not installed", "scripts/install"),
        ("2.13.0+cpu", "NVIDIA", "PyTorch 2.13.0+cpu is for CPUs only", "scripts/install"),
        ("2.13.0+cpu", "AMD", "PyTorch 2.13.0+cpu is for CPUs only", "install ROCm"),
        ("2.13.0+cu130", "NVIDIA", "does not find it", "matches the driver"),
    ],
)
def test_check_executors_warns_of_a_gpu_that_pytorch_cannot_use(
    monkeypatch: pytest.MonkeyPatch, version: str, gpu: str, words: str, remedy: str
) -> None:
    monkeypatch.setattr(unusable_gpu, "is_in_this_environment", lambda _: bool(version))
    monkeypatch.setattr(hardware, "nvidia_driver", lambda: "580.95")
    monkeypatch.setattr(metadata, "version", lambda package: version)
    found = only(executor_check.check_executors(Device(kind="cpu", executors=("mlx",)), "", gpu))
    assert found.level == "warning"
    assert words in found.text
    assert remedy in found.remedy
    works = Device(kind="cuda", executors=("torch",))
    assert only(executor_check.check_executors(works, "", gpu)).level == "ok"
    assert only(executor_check.check_executors(works, "it is gone", gpu)).level == "problem"


def test_formats_render_paths_lists_durations_and_sizes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/anna")
    assert formats.format_path(Path("/home/anna/a/b")) == "~/a/b"
    assert formats.format_path(Path("/srv/a")) == "/srv/a"
    assert formats.format_list([]) == ""
    assert formats.format_list("abcdef") == "a, b, c and 3 more"
    assert formats.format_list(["a", "b"]) == "a and b"
    assert formats.pluralize(1, "node") == "1 node"
    assert [formats.format_duration(s) for s in (0.003, 0.4, 12, 200, 9e3, 2e5)] == [
        "3 ms", "0.4 s", "12 s", "3 min", "2 h", "2 days"]  # fmt: skip
    assert [formats.format_size(size) for size in (5 << 20, 3 << 29)] == ["5 MiB", "1.5 GiB"]


def test_check_llama_cpp_suggests_unsetting_tp_for_tensor_parallel_gpus(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(executor_check, "is_installed", lambda _: True)
    pair = Device(kind="cuda", gpu=0, other_gpus=(1,), executors=("sglang",))
    [finding] = executor_check.check_llama_cpp([pair, Device(executors=("llama.cpp",))])
    assert "unset `tp`" in finding.remedy


def test_mlx_on_a_cpu_is_not_credited_with_the_speed_of_llama_cpp() -> None:
    [finding] = executor_check.check_executors(Device(tflops=0.5, executors=("llama.cpp", "mlx")))
    assert finding.text == "mlx works on cpu (slowly, so prefer GGUF models)"
