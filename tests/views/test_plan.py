"""`pxd plan`, drawn for a screen and for a pipe."""

import io
import re

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace
from rich.cells import cell_len
from rich.console import Console

from pxd.api_types.status import SpeedMetrics
from pxd.planning.model import (
    CLASSIC_RATIOS,
    Allocation,
    DeviceOffer,
    ModelCost,
    Shortage,
    StageAllocation,
)
from pxd.planning.result import (
    ClusterPlan,
    LoadedRange,
    PipelineEstimate,
    PlanInputs,
    StageEstimate,
)
from pxd.views.formats import GIB, format_latency, format_rate
from pxd.views.one_more_machine import WhatIfCandidate, WhatIfResult
from pxd.views.plan import PlanView
from pxd.views.plan_report import PlanQuery, PlanReport

NAMES = {"a": "anna", "b": "ben", "c": "carl"}
MACHINES = {"a": "rtx-4090", "b": "2x rtx-3090"}
MODEL = ModelCost(
    layer_bytes=(int(1.02 * GIB),) * 40,
    embedding_bytes=0,
    lm_head_bytes=0,
    tied=False,
    kv_bytes_per_token=(4096,) * 40,
    splits=tuple(range(1, 40)),
)
OFFERS = tuple(DeviceOffer(name, size * GIB) for name, size in (("a", 24), ("b", 48), ("c", 24)))


def stage(node: str, start: int, end: int, used: float) -> StageAllocation:
    return StageAllocation(node, start, end, int(used * GIB), 0)


def fitting() -> PlanReport:
    estimate = PipelineEstimate(
        workload_s=251.0,
        prompt_tokens=30_000,
        ttft_s=12.345,
        token_s=0.03321,
        tokens_per_s=345.6,
        requests=32,
        bottleneck=1,
        stages=(StageEstimate(0.0123, 0.4, 0.00051), StageEstimate(0.0201, 0.8, 0.00052)),
    )
    plan = ClusterPlan(
        pipelines=(Allocation((stage("a", 0, 10, 14.2), stage("b", 10, 40, 38.9))),),
        estimates=(estimate,),
        spares=(LoadedRange("c", 0, 10),),
    )
    more = WhatIfResult(
        [
            WhatIfCandidate("h100", True, True, 0, 125.5, None),
            WhatIfCandidate("t4", True, False, 0, 251.0, None),
        ]
    )
    inputs = PlanInputs(model=MODEL, offers=OFFERS, settings=CLASSIC_RATIOS)
    return PlanReport(PlanQuery("big", inputs, NAMES, MACHINES), plan, more, "auto")


def short() -> PlanReport:
    missing = int(20.5 * GIB)
    shortage = Shortage(
        code="memory",
        layers=40,
        missing_bytes=missing,
        needed_bytes=missing + GIB,
        offered_bytes=GIB,
        free_bytes=GIB,
        nodes=3,
    )
    more = WhatIfResult(
        [
            WhatIfCandidate("h100", True, True, 0, 50.4, None),
            WhatIfCandidate("t4", False, False, 0, None, 4.5),
        ]
    )
    spares = tuple(LoadedRange(name, 0, 0) for name in "abc")
    plan = ClusterPlan(spares=spares, shortage=shortage)
    return msgspec.structs.replace(fitting(), plan=plan, one_more=more)


def draw(report: PlanReport, width: int = 10_000) -> str:
    """As in a pipe, unless a width is given."""
    output = io.StringIO()
    console = Console(file=output, width=width, force_terminal=True, color_system=None)
    console.print(PlanView(report))
    return "".join(f"{line.rstrip()}\n" for line in output.getvalue().splitlines())


def test_plan_view_matches_snapshot_at_80_columns() -> None:
    assert draw(fitting(), 80).splitlines() == [
        "pxd plan big  40 layers, 40.8 GiB of weights",
        "strategy auto, weights 75% and KV 20% of memory",
        "",
        "1 pipeline",
        "",
        "pipeline 1  estimated: 4.2 min for a session",
        "  reads 2,400 and writes 30 tokens/s; first token after 12 s",
        "  machine  layers               weights + KV  token  prompt",
        "  anna     ━━─────── 1–10   14.2 of 24.0 GiB  12 ms  400 ms",
        "  ben      ──━━━━━━━ 11–40  38.9 of 48.0 GiB  20 ms  800 ms  ◀ bottleneck",
        "",
        "standby",
        "  carl  can stand in for 1–10",
        "",
        "one more machine",
        "  h100  helps: 2.1 min for a session, 50% less",
        "  t4    would not help one conversation",
        "",
        "A session means a coding agent's work: a prompt of 30,000 tokens, then 30 turns.",
        "Estimates are often off by 25%, and sometimes by a factor of two.",
    ]


def test_plan_view_shows_measured_speed_when_available() -> None:
    report = fitting()
    placement, speed = (
        report.plan.pipelines[0].placement,
        SpeedMetrics(token_ms=50, context_tokens=90),
    )
    for measured, speeds in (({}, []), ({placement: speed}, ["20 tokens/s"])):
        text = draw(replace(report, query=replace(report.query, measured=measured)), 80)
        assert re.findall(r"measured: (\d+ tokens/s)", text) == speeds


def test_a_wide_screen_shows_machines_and_hops_too() -> None:
    text = draw(fitting(), 120)
    assert "2x rtx-3090" in text
    assert "0.52 ms" in text


def test_plan_view_shows_missing_memory_when_model_does_not_fit() -> None:
    report = short()
    offers = tuple(replace(offer, memory=offer.memory // 3) for offer in OFFERS)
    query = replace(report.query, inputs=replace(report.query.inputs, offers=offers))
    assert draw(replace(report, query=query), 80).splitlines()[3:-2] == [
        "✗ the model does not fit: it needs 20.5 GiB more memory",
        "",
        "memory",
        "  total needed  21.5 GiB",
        "  available     1.0 GiB",
        "  missing       20.5 GiB",
        "",
        "  machine        memory  the closest split",
        "  ben          16.0 GiB  ━━─────── 11 of 40 layers",
        "  anna          8.0 GiB  ──━────── 5 of 40 layers",
        "  carl          8.0 GiB  ───━───── 5 of 40 layers",
        "  no room for            ────━━━━━ 19 of 40 layers",
        "",
        "See what another machine would do: `--what-if MACHINE`",
        "Find a model that fits: `pxd search`",
        "",
        "one more machine",
        "  h100  helps: it fits; 50 s for a session",
        "  t4    not enough: still 4.5 GiB missing",
    ]


@settings(deadline=None)
@given(
    st.integers(66, 200),
    st.dictionaries(st.sampled_from("abc"), st.text(max_size=80)),
    st.dictionaries(st.sampled_from("abc"), st.text(max_size=80)),
    st.sampled_from([fitting(), short()]),
)
def test_plan_view_is_printable_and_fits_width_for_any_node_name(
    width: int, names: dict[str, str], machines: dict[str, str], report: PlanReport
) -> None:
    query = msgspec.structs.replace(report.query, names=names, machines=machines)
    drawn = draw(msgspec.structs.replace(report, query=query), width)
    assert all(cell_len(line) <= width for line in drawn.splitlines())
    assert all(c.isprintable() or c == "\n" for c in drawn)


@pytest.mark.parametrize(
    ("ms", "words"),
    [
        (0.0, "0.00 ms"),
        (0.456, "0.46 ms"),
        (9.96, "10.0 ms"),
        (99.4, "99.4 ms"),
        (123.4, "123 ms"),
        (1234.0, "1.23 s"),
        (12_345.0, "12 s"),
    ],
)
def test_format_latency_uses_at_most_three_digits(ms: float, words: str) -> None:
    assert format_latency(ms / 1000) == words


def test_format_rate_uses_more_decimals_for_smaller_values() -> None:
    assert [format_rate(value) for value in (1234.5, 99.94, 2.345, 0.0123)] == [
        "1234",
        "100",
        "2.3",
        "0.012",
    ]
