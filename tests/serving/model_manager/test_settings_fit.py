"""Settings are refused only if they need more memory than the household has."""

import pytest
from msgspec.structs import replace

from pxd.cluster.former_members import make_former_member
from pxd.cluster.model_choice import ModelChoice
from pxd.cluster.model_settings import SettingsTable
from pxd.cluster.model_spec import ModelSpec
from pxd.cluster.records import FormerMember, NodeRecord
from pxd.control.hypothetical_nodes import make_hypothetical_node
from pxd.control.predict import make_idle_snapshot
from pxd.model_options import ModelOptions
from pxd.models.catalog import find_catalog_entry
from pxd.models.errors import ModelError
from pxd.models.file_choice import with_kv_bits
from pxd.planning.machines import find_machine
from pxd.serving.model_manager.settings_fit import SettingsFit, SizedOptions
from pxd.units import GIB
from tests.serving.views import Member

DESK = make_hypothetical_node("desk", find_machine("rtx-4090"))
LAPTOP = make_hypothetical_node("laptop", find_machine("m4-pro-24"))


def sized(context: int = 0, kv_bits: int = 16, parallel: int = 0) -> SizedOptions:
    entry = find_catalog_entry("qwen3.6:27b")
    cost = with_kv_bits(entry.cost(entry.gguf[0]), kv_bits)
    options = ModelOptions(context=context, kv_bits=kv_bits, parallel=parallel)
    return SizedOptions(options, ModelSpec.from_costs(cost, None))


def home(record: NodeRecord = DESK, *former: FormerMember) -> SettingsFit:
    idle = make_idle_snapshot(None, {record.id: Member(record)}, SettingsTable())
    return SettingsFit("qwen", replace(idle, choice=ModelChoice(("qwen",))), former)


def test_a_context_that_does_not_fit_is_refused() -> None:
    assert not home().check(sized(), sized(32768))
    with pytest.raises(ModelError, match="more memory for a context"):
        home().check(sized(), sized(262144))


def test_unsetting_8_bit_kv_is_refused_if_the_context_needs_it() -> None:
    assert not home().check(sized(), sized(120_000, kv_bits=8))
    with pytest.raises(ModelError, match="more memory for a context"):
        home().check(sized(120_000, kv_bits=8), sized(120_000))


def test_unsetting_a_short_context_is_refused_if_parallel_needs_it() -> None:
    assert not home().check(sized(), sized(4096, parallel=16))
    with pytest.raises(ModelError, match="with 16 requests"):
        home().check(sized(4096, parallel=16), sized(parallel=16))


def test_reducing_context_is_accepted_even_if_it_still_does_not_fit() -> None:
    assert "still does not fit" in home().check(sized(262144), sized(250_000))


def test_fit_check_counts_offline_machine_until_it_is_forgotten() -> None:
    laptop = make_former_member(LAPTOP, "dead", 0, 0.0)
    assert "once laptop is back" in home(DESK, laptop).check(sized(), sized(200_000))
    with pytest.raises(ModelError):
        home(DESK, replace(laptop, state="forgotten")).check(sized(), sized(200_000))


def test_fit_check_counts_memory_of_other_programs_but_obeys_memory_setting() -> None:
    short = replace(DESK, devices=(replace(DESK.devices[0], offer=10 * GIB),))
    assert "other programs" in home(short).check(sized(), sized(32768))
    with pytest.raises(ModelError):
        home(replace(short, memory_setting_bytes=10 * GIB)).check(sized(), sized(32768))


def test_describe_costs_names_tradeoffs_and_the_undo_command() -> None:
    assert not home().describe_costs(sized(), sized(32768))
    costs = home().describe_costs(sized(parallel=2), sized(4096, parallel=16))
    assert "Speculative decoding" in costs
    assert costs.endswith("`pxd set qwen --unset context --parallel 2`")
    assert "context shrinks" in home().describe_costs(sized(), sized(parallel=8))


def test_describe_costs_says_when_a_setting_ends_failover() -> None:
    twin = make_hypothetical_node("twin", find_machine("rtx-4090"))
    members = {record.id: Member(record) for record in (DESK, twin)}
    idle = make_idle_snapshot(None, members, SettingsTable())
    fit = SettingsFit("qwen", replace(idle, choice=ModelChoice(("qwen",))), ())
    assert "Failover" not in fit.describe_costs(sized(), sized(32768))
    assert "Failover ends: if desk or twin fails" in fit.describe_costs(sized(), sized(200_000))
    assert "Failover" not in fit.describe_costs(sized(200_000), sized(190_000))
    assert "Failover" not in home().describe_costs(sized(), sized(32768))
