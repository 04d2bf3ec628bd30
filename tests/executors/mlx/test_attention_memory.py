"""The plan's working memory decides how long a pass is, and unused KV does not."""

from pathlib import Path
from unittest.mock import patch

from pxd.planning.model import Layout
from tests.executors.scheduled import ScheduledPipeline
from tests.support.tiny_configs import CONFIGS
from tests.support.tiny_models import make_in_process

KV_BYTES = 256 << 20
CHUNK = 256


def test_passes_stay_whole_until_the_plan_takes_their_memory_back(tmp_path: Path) -> None:
    pipeline = ScheduledPipeline.load(
        make_in_process("llama", tmp_path / "model"),
        (0, CONFIGS["llama"]["num_hidden_layers"]),
        kv_bytes=KV_BYTES,
        working_bytes=1 << 16,
        layout=Layout(attention_bytes=64 << 20),
    )
    [engine] = pipeline.engines
    pipeline.start(prefill_chunk=CHUNK)

    def count_passes(token: int) -> int:
        with patch.object(engine.runner, "_run_pass", wraps=engine.runner._run_pass) as run_pass:
            pipeline.run([[token] * (2 * CHUNK - 8)], 1)
        return run_pass.call_count

    assert count_passes(5) == 3  # two chunks, and the last token
    engine.resize(KV_BYTES, attention_bytes=0)
    assert count_passes(6) > 3
