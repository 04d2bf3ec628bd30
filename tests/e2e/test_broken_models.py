"""Models that cannot be served show in `pxd status` with the reason; all others go on."""

import shutil
from pathlib import Path

import pytest

from tests.support.tiny_models import make_tiny_model

from .daemons import Daemon, Status, cluster, serving_on

pytestmark = pytest.mark.slow


def reasons(status: Status, name: Path) -> str:
    """Everything that is said of a model: by its plan, and by the nodes that hold it."""
    plans = [model["reason"] for model in status["models"] if model["name"] == name.name]
    stages = [stage["reason"] for node in status["nodes"] for stage in node["stages"]]
    return "\n".join(map(str, plans + stages))


def wait_reason(daemon: Daemon, name: Path, reason: str) -> None:
    daemon.wait_status(lambda status: reason in reasons(status, name), f"it says {reason}")
    shown = " ".join(daemon.pxd("status").stdout.split())
    assert reason in shown, shown
    assert reason in daemon.log


def test_missing_tokenizer_or_shard_is_reported_and_demo_still_serves(tmp_path: Path) -> None:
    mute = make_tiny_model("llama", tmp_path / "mute", shards=3)
    torn = Path(shutil.copytree(mute, tmp_path / "torn"))
    (mute / "tokenizer.json").unlink()
    (torn / "model-00002-of-00003.safetensors").unlink()
    with cluster(tmp_path, ["anna"], "--model", str(mute), serving=False) as (anna,):
        wait_reason(anna, mute, "has no tokenizer")
        refused = anna.pxd("pin", str(torn))
        assert refused.returncode == 1
        assert "lacks model-00002-of-00003.safetensors" in " ".join(refused.stderr.split())
        assert anna.pxd("pin", "demo").returncode == 0
        anna.wait_status(serving_on(1), "the demo is served")
        assert anna.answer("What is 17 + 25?", model="demo") == "42"
