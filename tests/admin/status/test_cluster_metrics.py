"""What Prometheus learns from a node's status."""

from msgspec.structs import replace
from prometheus_client.parser import text_string_to_metric_families

from pxd.admin.status.cluster_metrics import render_cluster_metrics
from pxd.api_types.status import ClusterStatus, DeviceView, ModelView
from tests.api.fakes import PEERS, node, serving_status


def scrape(status: ClusterStatus, sent_bytes: dict[str, int]) -> dict[str, float]:
    """Return the samples that are not 0, by their name and the values of their labels."""
    text = render_cluster_metrics(status, sent_bytes, 8192).decode()
    samples = [each for family in text_string_to_metric_families(text) for each in family.samples]
    found = {" ".join([each.name, *each.labels.values()]): each.value for each in samples}
    assert len(found) == len(samples), "Prometheus refuses duplicate series"
    return {series: value for series, value in found.items() if value}


def test_states_are_those_of_all_members_but_memory_and_links_are_the_nodes_own() -> None:
    gpu = DeviceView(label="cuda:0", name="A100", memory_gib=40, memory_used_gib=0.5)
    cpu = DeviceView(label="cpu", name="", memory_gib=8, memory_used_gib=2)
    status = replace(
        serving_status(),
        nodes=[
            node("anna", rtt_ms=None, devices=[gpu, cpu]),
            node("ben", rtt_ms=2.0, link_gbs=0.125, devices=[replace(cpu, memory_gib=99)]),
            node("carl", state="dead", rtt_ms=None),
        ],
        pending=[ModelView(name="big", state="no_memory", reason="", layers=0, pipelines=[])],
        pinned=("big",),
    )
    assert scrape(status, {PEERS["ben"]: 700, "a forgotten peer": 9}) == {
        "pxd_member_state anna alive": 1,
        "pxd_member_state ben alive": 1,
        "pxd_member_state carl dead": 1,
        "pxd_leader ben": 1,
        "pxd_leader_term": 4,
        "pxd_model_state demo serving": 1,
        "pxd_model_state big no_memory": 1,
        "pxd_model_pinned big": 1,
        "pxd_memory_offered_bytes cuda:0": 40 << 30,
        "pxd_memory_offered_bytes cpu": 8 << 30,
        "pxd_memory_used_bytes cuda:0": 1 << 29,
        "pxd_memory_used_bytes cpu": 2 << 30,
        "pxd_link_rtt_seconds ben": 0.002,
        "pxd_link_bandwidth_bytes_per_second ben": 125e6,
        "pxd_link_sent_bytes_total ben": 700,
        "pxd_kv_offload_bytes": 8192,
    }


def test_degraded_model_and_drained_machine_are_exported() -> None:
    [demo] = serving_status().models
    status = replace(
        serving_status(),
        models=[replace(demo, degraded="its context is shorter")],
        nodes=[node("anna"), node("ben", drained=True)],
    )
    series = scrape(status, {}).keys()
    assert {"pxd_model_degraded demo", "pxd_member_drained ben"} <= series
    assert "pxd_member_drained anna" not in series


def test_machines_with_the_same_name_have_their_own_series() -> None:
    twins = [node("anna"), node("ben", state="dead")]
    status = replace(serving_status(), nodes=[replace(each, name='my "pc"') for each in twins])
    states = [series for series in scrape(status, {}) if series.startswith("pxd_member_state")]
    assert len({series.rpartition(" ")[0] for series in states}) == 2


def test_a_model_that_waits_for_a_sleeping_machine_is_paused_and_not_interrupted() -> None:
    [demo] = serving_status().models
    status = replace(serving_status(), models=[replace(demo, state="interrupted", is_paused=True)])
    states = [series for series in scrape(status, {}) if series.startswith("pxd_model_state")]
    assert states == ["pxd_model_state demo paused"]
