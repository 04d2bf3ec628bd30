"""The words of the headline. `tests/simulation/judge.py` holds them against what really happens."""

import pytest
from msgspec.structs import replace

from pxd.api_types.status import ClusterStatus, EssentialNode, StandbyView
from pxd.cluster.records import LostAnswers
from pxd.doctor import cluster_health
from pxd.views.status_text import Headline, StatusText
from pxd.web.dashboard import build_dashboard
from tests.api.fakes import PEERS, node, serving_status, stage
from tests.doctor import fakes


def make_status(ben: dict, demo: dict) -> ClusterStatus:
    status = serving_status()
    anna, _, carl = status.nodes
    nodes = [anna, node("ben", stage(3, 6), **ben), carl]
    return replace(status, nodes=nodes, models=[replace(status.models[0], **demo)])


@pytest.mark.parametrize(
    ("ben", "clause"),
    [
        ({"state": "dead"}, "ben is offline"),
        ({"state": "suspect"}, "ben is not responding"),
        ({"lost_answers": LostAnswers(2, "why")}, "2 requests were lost recently"),
        ({"drained": True}, "ben is being drained"),
        ({"drained": True, "drain_blocked_by": ["demo"]}, "ben cannot finish draining"),
        ({"problem": "disk full"}, "there is 1 warning"),
    ],
)
def test_headline_names_node_problem_instead_of_healthy(ben: dict, clause: str) -> None:
    headline = StatusText(make_status(ben, {})).headline()
    assert headline == Headline("busy", f"{clause}; demo is loaded")


def test_headline_is_an_error_once_every_machine_is_drained() -> None:
    status = replace(serving_status(), nodes=[node("anna", drained=True)], models=[])
    expected = Headline("error", "anna is drained, so no model can be loaded")
    assert StatusText(status).headline() == expected
    status.nodes.append(node("ben"))
    assert StatusText(status).headline().health == "ok"


@pytest.mark.parametrize(
    ("state", "headline"),
    [
        ("serving", Headline("ok", "Healthy: demo is loaded")),
        ("loading", Headline("busy", "demo is loading")),
        ("waiting", Headline("busy", "demo is waiting to load")),
        ("stopping", Headline("busy", "demo is being unloaded")),
        ("interrupted", Headline("error", "demo is interrupted")),
        ("no_memory", Headline("error", "demo does not fit")),
        ("failed", Headline("error", "demo cannot be loaded")),
    ],
)
def test_the_headline_and_the_page_name_a_models_state(state: str, headline: Headline) -> None:
    status = make_status({}, {"state": state})
    assert StatusText(status).headline() == headline
    assert build_dashboard(status).headline == headline.text


@pytest.mark.parametrize(
    ("state", "words", "remedy"),
    [
        ("left", "stopped 12 s ago", "run `pxd start` there"),
        ("dead", "offline for 12 s", "wake it, or run `pxd start` there"),
    ],
)
def test_headline_and_doctor_start_with_the_absent_node_a_model_needs(
    state: str, words: str, remedy: str
) -> None:
    status = make_status({"state": state, "since": 12}, {"state": "no_memory", "absent": ("ben",)})
    headline = StatusText(status).headline()
    assert headline.text == "Waiting for ben; demo cannot answer"
    assert StatusText(status).list_problems() == []
    [finding] = cluster_health.check_models(fakes.facts(status=status))
    assert finding.text.startswith(f"waiting for ben ({words})")
    assert finding.remedy == remedy


def test_headline_says_running_without_offline_node_after_failover() -> None:
    status = make_status({"state": "dead", "since": 12}, {"degraded": "slow", "absent": ("ben",)})
    headline = StatusText(status).headline()
    assert headline.text == "Running without ben; demo is degraded"


def test_forgetting_is_advised_after_a_month_offline() -> None:
    status = make_status({"state": "dead", "since": 30 * 24 * 3600}, {})
    [(_, problem)] = StatusText(status).list_problems()
    assert "`pxd forget ben`" in problem


def test_describe_resilience_names_layers_a_standby_still_needs() -> None:
    standby = StandbyView(PEERS["ben"], 0, 3, on_disk=False)
    essential = EssentialNode(PEERS["anna"], "files")
    status = make_status({}, {"standby": [standby], "cannot_lose": [essential]})
    assert StatusText(status).describe_resilience(status.models[0]) == (
        "If anna fails, the model is down until the other machines get its files. "
        "For failover, layers must still be copied to ben."
    )
