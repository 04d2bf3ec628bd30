"""The guides' scrape configuration and alert rules, in a real Prometheus.

Needs `prometheus` and `promtool` on the PATH. Outside a container, Debian's package also starts a
server on port 9090, which this does not need: `systemctl disable --now prometheus` stops it.
"""

import re
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest
import yaml

import pxd
from tests.support.processes import Program, free_port, is_listening

from .daemons import DEADLINE_S, Daemon, cluster, wait_for

pytestmark = pytest.mark.skipif(
    not (shutil.which("prometheus") and shutil.which("promtool")),
    reason="needs prometheus and promtool",
)

GUIDES = Path(pxd.__file__).parent / "docs"
STOCK_DASHBOARD = (
    "e2e_request_latency_seconds_bucket",
    "generation_tokens_total",
    "inter_token_latency_seconds_bucket",
    "kv_cache_usage_perc",
    "num_requests_running",
    "num_requests_waiting",
    "prompt_tokens_total",
    "request_decode_time_seconds_sum",
    "request_generation_tokens_bucket",
    "request_max_num_generation_tokens_sum",
    "request_prefill_time_seconds_sum",
    "request_prompt_tokens_bucket",
    "request_queue_time_seconds_sum",
    "request_success_total",
    "time_to_first_token_seconds_bucket",
    "request_time_per_output_token_seconds_bucket",
)
"""What vLLM's `examples/observability/prometheus_grafana/grafana.json` asks for."""


def read_yaml_of(guide: str) -> Any:
    [block] = re.findall(r"^```yaml\n(.*?)^```$", (GUIDES / guide).read_text(), re.M | re.S)
    return yaml.safe_load(block)


def promtool(*arguments: str, stdin: str = "") -> "subprocess.CompletedProcess[str]":
    command = ["promtool", *arguments]
    return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=DEADLINE_S)


@contextmanager
def prometheus(root: Path, daemons: Sequence[Daemon], key: str) -> Iterator[str]:
    """Run a server as the guides configure it, but with seconds for minutes. Yields its URL."""
    rules = read_yaml_of("sharing.md")
    for rule in rules["groups"][0]["rules"]:
        rule["for"] = "1s"
    (root / "pxd-alerts.yml").write_text(yaml.safe_dump(rules))
    config = read_yaml_of("api.md")
    [job] = config["scrape_configs"]
    job["authorization"]["credentials"] = key
    job["static_configs"][0]["targets"] = [each.url.removeprefix("http://") for each in daemons]
    config["global"] = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    config["rule_files"] = ["pxd-alerts.yml"]
    (root / "prometheus.yml").write_text(yaml.safe_dump(config))
    port = free_port()
    command = [
        "prometheus",
        f"--config.file={root / 'prometheus.yml'}",
        f"--storage.tsdb.path={root / 'tsdb'}",
        f"--web.listen-address=127.0.0.1:{port}",
    ]
    server = Program("prometheus", command, root / "prometheus.log")
    url = f"http://127.0.0.1:{port}"
    try:
        server.wait_for(lambda: is_listening("127.0.0.1", port), "listening")
        wait_for(lambda: httpx.get(f"{url}/-/ready", timeout=DEADLINE_S).is_success, "its start")
        yield url
    finally:
        server.stop()


def query(url: str, expression: str) -> list[dict[str, str]]:
    """Return the labels of each series in a PromQL expression's result."""
    response = httpx.get(f"{url}/api/v1/query", params={"query": expression}, timeout=DEADLINE_S)
    return [series["metric"] for series in response.raise_for_status().json()["data"]["result"]]


def list_firing(url: str) -> set[tuple[str, str]]:
    return {
        (alert["alertname"], alert.get("node") or alert.get("model_name", ""))
        for alert in query(url, 'ALERTS{alertstate="firing"}')
    }


def check_names(daemon: Daemon) -> None:
    """The metrics follow Prometheus's conventions, and the guide lists them."""
    text = httpx.get(f"{daemon.url}/metrics", timeout=DEADLINE_S).raise_for_status().text
    # Prometheus reserves the colon in vLLM's names for recording rules.
    lint = promtool("check", "metrics", stdin=text.replace("vllm:", "vllm_"))
    assert (lint.returncode, lint.stderr) == (0, "")
    names = set(re.findall(r"^# TYPE (\S+)(?<!_created) ", text, re.M))
    assert names <= set(re.findall(r"`([\w:]+)`", (GUIDES / "api.md").read_text()))


@pytest.mark.alone
def test_prometheus_scrapes_two_daemons_and_alerts_when_one_is_killed(tmp_path: Path) -> None:
    # Neither machine may hold all 8 layers, so the model needs both.
    with cluster(tmp_path, ("anna", "ben"), "--max-layers", "4") as (anna, ben):
        key = anna.pxd("key", "create", "prometheus", "--no-load").stdout.split()[0]
        for daemon in (anna, ben):
            assert "42" in daemon.answer("What is 17 + 25?")
            check_names(daemon)
        with prometheus(tmp_path, [anna, ben], key) as url:
            wait_for(lambda: query(url, "sum(up) == 2"), "both machines are scraped")
            for name in STOCK_DASHBOARD:
                assert query(url, f'vllm:{name}{{model_name="demo"}}'), name
            stages = query(url, "pxd_stage_busy_seconds_total > 0")
            assert {stage["layers"] for stage in stages} == {"1-4", "5-8"}
            assert query(url, "count(pxd_link_sent_bytes_total > 0) == 2")
            wait_for(lambda: query(url, "count(pxd_link_rtt_seconds > 0) == 2"), "round trips")
            assert query(url, "count(max by (node) (pxd_leader) == 1) == 1")
            assert not query(url, "ALERTS")

            address = ben.url.removeprefix("http://")
            ben.end()
            expected = {("PxdMachineOffline", "ben"), ("PxdModelDown", "demo")}
            wait_for(lambda: list_firing(url) == expected, "the alerts fire")
            ben.start("--http", address)
            wait_for(lambda: not list_firing(url), "the alerts end")


def test_rules_ignore_brief_trouble_and_fire_for_lasting_trouble(tmp_path: Path) -> None:
    """Run the rules with their real durations, on an hour of made-up samples, one per minute."""
    (tmp_path / "rules.yml").write_text(yaml.safe_dump(read_yaml_of("sharing.md")))

    def series(name: str, values: str, **labels: str) -> dict[str, str]:
        labels = {"job": "pxd", "instance": "desk", **labels}
        selector = ",".join(f'{label}="{value}"' for label, value in labels.items())
        return {"series": f"{name}{{{selector}}}", "values": values}

    waiting = "vllm:num_requests_waiting"
    inputs = [
        series("up", "1x50 0x10"),
        series("up", "0x60", instance="mini"),
        series(waiting, "0+1x60", model_name="growing"),
        series(waiting, "0x10 20x50", model_name="steady"),
        series(waiting, "0x10 30-1x30 0x20", model_name="burst"),
        series("pxd_member_state", "0x10 1x2 0x47", node="rebooted", state="dead"),
        series("pxd_member_state", "1x60", node="stopped", state="left"),
        series("pxd_member_state", "0x10 1x50", node="gone", state="dead"),
        series("pxd_model_state", "0x10 1x50", model_name="paused", state="paused"),
        series("pxd_engine_failures_total", "0x10 1x50", model_name="once", kind="crashed"),
        series("pxd_engine_failures_total", "0x10 2x50", model_name="often", kind="crashed"),
        series("pxd_engine_failures_total", "0x20 1x40", model_name="often", kind="hung"),
    ]
    for job, route, status, values in (
        ("failing", "/v1/messages", "502", "0x20 10+10x40"),
        ("blip", "/v1/messages", "502", "0x20 90x40"),
        ("refused", "/v1/messages", "429", "0+90x60"),
        ("drained", "/readyz", "503", "0+90x60"),
    ):
        responses = partial(series, "pxd_http_responses_total", job=job)
        inputs.append(responses("0+100x60", route="/v1/messages", status="200"))
        inputs.append(responses(values, route=route, status=status))
    for model, pinned, serving in (
        ("moved", "1x60", "1x10 0x4 1x45"),
        ("on-demand", "0x60", "0x60"),
        ("paused", "1x60", "1x10 0x50"),
        ("down", "1x60", "1x10 0x50"),
    ):
        inputs.append(series("pxd_model_pinned", pinned, model_name=model))
        inputs.append(series("pxd_model_state", serving, model_name=model, state="serving"))
    fired = (
        'alertname="PxdClusterUnreachable"',
        'alertname="PxdErrorsRising"',
        'alertname="PxdQueueGrowing",model_name="growing"',
        'alertname="PxdMachineOffline",node="gone"',
        'alertname="PxdEngineFailing",model_name="often"',
        'alertname="PxdModelDown",model_name="down"',
    )
    ever_fired = 'max_over_time(ALERTS{alertstate="firing"}[1h])'
    check = {
        "expr": f"max by (alertname, model_name, node) ({ever_fired})",
        "eval_time": "60m",
        "exp_samples": [{"labels": f"{{{labels}}}", "value": 1} for labels in fired],
    }
    errors = {
        "expr": f"max by (job) ({ever_fired}) unless on (job) up",
        "eval_time": "60m",
        "exp_samples": [{"labels": '{job="failing"}', "value": 1}],
    }
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": [check, errors]}
    path = tmp_path / "test.yml"
    path.write_text(yaml.safe_dump({"rule_files": ["rules.yml"], "tests": [test]}))
    result = promtool("test", "rules", str(path))
    assert result.returncode == 0, result.stdout + result.stderr
