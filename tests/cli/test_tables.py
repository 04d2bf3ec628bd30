"""Each row of a table that the CLI prints has its own item's values.

Tables are built column by column, so a column that is taken from another list mixes the rows. The
rows here differ in every column. The other tables have such tests beside their commands or views.
"""

import os
import re
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from pxd.admin.status.events import EventHistory
from pxd.api_types.events import Event
from pxd.api_types.operations import ApiKeyView
from pxd.api_types.search import Recommendation
from pxd.api_types.stored import LocalModelView
from pxd.bench.agent_replay import TurnResult
from pxd.bench.agent_session import TurnKind
from pxd.bench.metrics import LatencyStats, LoadResult
from pxd.cli.commands import launch
from pxd.cli.commands.bench import agent
from pxd.cli.commands.bench.run import _render_result
from pxd.cli.commands.bench.trace import Tracer
from pxd.cli.commands.models.listing import _list_own_disk
from pxd.cli.http_client import Client
from pxd.cli.output import show
from pxd.planning.machines import MACHINES
from pxd.store.disk.disk import Disk
from pxd.views.agents import AGENTS
from tests.api.fakes import FakeDaemon, LiveServer, pipeline, serving_status
from tests.cli.tools import pxd, write_daemon_file


@pytest.fixture
def daemon(server: LiveServer, default_instance: Path) -> FakeDaemon:
    write_daemon_file(default_instance, server.url)
    return server.daemon


def split_rows(text: str) -> list[list[str]]:
    return [re.split(r"\s{2,}", line.strip()) for line in text.splitlines() if line.strip()]


def rows_of(*arguments: str) -> list[list[str]]:
    result = pxd(*arguments)
    assert result.exit_code == 0, result.output
    return split_rows(result.stdout)


def test_ps_keeps_rows_together_although_it_lists_demo_last(
    daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    [demo] = serving_status().models
    demo = replace(demo, size=5 << 20, on_demand=True, expires_in=240.0)
    mine = replace(demo, name="mine", size=4 << 30, context=1024, on_demand=False)
    mine = replace(mine, pipelines=[pipeline(("ben", 0, 8))])
    late = replace(demo, name="late", state="loading", size=9 << 30, context=0, expires_in=None)
    late = replace(late, pipelines=[pipeline(("carl", 0, 4), ("anna", 4, 8))])
    daemon.cluster = replace(daemon.cluster, models=[demo, mine, late])
    assert rows_of("ps") == [
        ["model", "state", "size", "context", "on", "until"],
        ["mine", "loaded", "4.0 GiB", "1,024", "ben", "pinned"],
        ["late", "loading", "9.0 GiB", "-", "carl and anna", "memory is needed"],
        ["demo", "loaded", "5 MiB", "2,048", "anna, ben and carl", "4 min left"],
    ]
    monkeypatch.setenv("TTY_COMPATIBLE", "1")
    monkeypatch.setenv("COLUMNS", "60")
    narrow = " ".join(re.sub(r"\x1b\[[\d;]*m", "", pxd("ps").stdout).split())
    assert narrow.startswith("mine loaded · 4.0 GiB · 1,024 context · on ben · pinned late ")


def test_list_of_other_programs_models(daemon: FakeDaemon) -> None:
    daemon.other_programs_models = [
        LocalModelView(name="zebra", program="LM Studio", format="GGUF", size=1 << 30),
        LocalModelView(name="ant", program="Hugging Face", format="safetensors", size=3 << 30),
    ]
    rows = rows_of("list")
    assert ["zebra", "1.0 GiB", "GGUF", "LM Studio"] in rows
    assert ["ant", "3.0 GiB", "safetensors", "Hugging Face"] in rows


def test_list_of_a_stopped_nodes_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def load(disk: Disk) -> None:
        for name, mib in (("zebra", 1), ("ant", 3)):
            (tmp_path / name).write_bytes(os.urandom(mib << 20))
            disk.copies[name] = SimpleNamespace(name=name)  # type: ignore[assignment]

    monkeypatch.setattr(Disk, "load", load)
    monkeypatch.setattr(Disk, "blobs_of", lambda _, name: [SimpleNamespace(path=tmp_path / name)])
    _list_own_disk(tmp_path, "", as_json=False)
    assert split_rows(capsys.readouterr().out)[1:] == [["ant", "3 MiB"], ["zebra", "1 MiB"]]


def test_search_tables(daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch) -> None:
    large = Recommendation("large", "a/large", "code", 60 << 30, 80 << 30, 0.0, 7 << 30)
    small = Recommendation("small", "a/small", "chat", 2 << 30, 3 << 30, 12.0, 0, context=8192)
    found = [
        replace(small, quantization="Q4_K_M", prompt_tokens_per_s=300.0),
        replace(small, name="embed", good_at="notes", encoder="embedding", context=512),
        replace(large, quantization="MXFP4"),
        replace(large, name="rank", good_at="order", encoder="rerank"),
    ]

    async def recommendations(_: FakeDaemon) -> list[Recommendation]:
        return found

    monkeypatch.setattr(FakeDaemon, "recommendations", recommendations)
    rows = [" ".join(row) for row in rows_of("search", "--all")]
    assert "small Q4_K_M 2.0 GiB 8k 300 in, 12 out chat" in rows
    assert "large MXFP4 60.0 GiB - needs 7.0 GiB more code" in rows
    assert "embed embedding 3.0 GiB fits, 512 tokens notes" in rows
    assert "rank rerank 80.0 GiB needs 7.0 GiB more order" in rows


def test_key_list(daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch) -> None:
    def at(day: int) -> int:
        return int(datetime(2030, 1, day, 12).timestamp())

    zoe = ApiKeyView(
        name="zoe", created=at(1), expires=None, models=(), parallel=None, requests=7, tokens=900
    )
    amy = replace(zoe, name="amy", created=at(2), expires=at(9), requests=2, tokens=50)
    amy = replace(amy, models=("demo",), parallel=4, shares_cache=True)
    monkeypatch.setattr(Client, "control", lambda *_: [zoe, amy])
    assert rows_of("key", "list")[1:3] == [
        ["zoe", "7", "900", "2030-01-01 12:00", "-", "all", "-", "private"],
        ["amy", "2", "50", "2030-01-02 12:00", "2030-01-09 12:00", "demo", "4", "shared"],
    ]


def test_config_table(default_instance: Path) -> None:
    (default_instance / "config.toml").write_text("priority = 7\nname = 'ben'\n")
    rows = {name: cells for name, *cells in rows_of("config")}
    assert rows["priority"][:2] == ["7", "saved"]
    assert rows["name"][:2] == ["ben", "saved"]
    assert rows["http"][:2] == ["127.0.0.1:8470", "default"]
    assert rows["http"][2].startswith("Address for the API")
    assert rows["cors"][2].startswith("Allowed CORS origins")


def test_launch_table(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(launch, "_find_program", {"codex": "/bin/codex"}.get)
    assert rows_of("launch")[1:] == [
        [name, each.title, "installed" if name == "codex" else each.install]
        for name, each in AGENTS.items()
    ]


def test_hardware_catalog() -> None:
    rows = rows_of("plan", "--machines")[1:]
    for (name, *figures, source), machine in zip(rows, MACHINES, strict=True):
        assert (name, source) == (machine.name, machine.source)
        numbers = [float(figure.split()[0]) for figure in figures]
        assert numbers == pytest.approx([machine.memory_gib, machine.tflops, machine.bandwidth])


def test_events_table(default_instance: Path) -> None:
    events = tuple(
        Event(at=datetime(2020, 1, 1, hour).timestamp(), kind="died", nodes={name: name})
        for hour, name in ((9, "zoe"), (11, "amy"))
    )
    (default_instance / "events.json").write_bytes(msgspec.json.encode(EventHistory(events)))
    first, second = pxd("events").stdout.splitlines()
    assert re.search(r"09:00.*  zoe went offline", first)
    assert re.search(r"11:00.*  amy went offline", second)


def test_bench_latency_table(capsys: pytest.CaptureFixture[str]) -> None:
    def stats(ms: float, samples: int) -> LatencyStats:
        return LatencyStats(
            samples=samples, mean=ms, median=ms + 1, p90=ms + 2, p99=None, max=ms + 3
        )

    # Without completed requests, the table follows the title directly.
    empty = LoadResult(**dict.fromkeys(LoadResult.__struct_fields__))  # type: ignore[arg-type]
    result = replace(
        empty, notes=[], ttft_ms=stats(500, 11), itl_ms=stats(20, 44), e2e_ms=stats(900, 10)
    )
    show(*_render_result(result))
    assert split_rows(capsys.readouterr().out)[1:] == [
        ["mean", "median", "p90", "p99", "max", "samples"],
        ["TTFT", "500 ms", "501 ms", "502 ms", "-", "503 ms", "11"],
        ["ITL", "20.0 ms", "21.0 ms", "22.0 ms", "-", "23.0 ms", "44"],
        ["end to end", "900 ms", "901 ms", "902 ms", "-", "903 ms", "10"],
    ]


def test_bench_agent_table(capsys: pytest.CaptureFixture[str]) -> None:
    def turn(kind: TurnKind, seconds: float, num_prompt: int, num_output: int) -> TurnResult:
        return TurnResult(
            kind=kind,
            seconds=seconds,
            measured_s=seconds,
            ttft_s=None,
            prompt_tokens=num_prompt,
            cached_tokens=None,
            output_tokens=num_output,
            planned_output_tokens=num_output,
            copied=1.0,
        )

    turns = [
        turn("first", 20, 1000, 10),
        turn("read", 2, 1100, 30),
        turn("edit", 7, 1200, 200),
        turn("read", 4, 1300, 30),
    ]
    options = SimpleNamespace(as_json=False)
    tracer = Tracer(Client(None), None)
    agent._print_results("http://desk", "demo", 2048, turns, options, tracer, [])  # type: ignore[arg-type]
    assert split_rows(capsys.readouterr().out)[2:6] == [
        ["first prompt", "20 s", "1,000 tokens"],
        ["reading", "3.00 s", "median of 2, writing 30 tokens"],
        ["editing", "7.00 s", "median of 1, writing 200 tokens"],
        ["total", "33 s", "1,300 tokens in the last prompt"],
    ]
