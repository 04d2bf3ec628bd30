"""A model that is not loaded lists the context that it would get."""

import json

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.cluster.records import Device
from pxd.serving.model_manager.specs import sort_by_last_check
from pxd.store.disk.disk import summarize
from pxd.store.stored import stored_models
from tests.models.files import write_model
from tests.store.home import LAYERS, MODEL, Home

BERT = {"model_type": "bert", "architectures": ["BertModel"], "max_position_embeddings": 512}
NATIVE_CONTEXT = 1 << 18
TOKENS_PER_GIB = 1 << 12


async def test_context_forecast_scales_with_memory_using_cached_description(
    clock: MockClock, home: Home
) -> None:
    home.upload()
    home.ben.describe.return_value = replace(
        home.ben.describe.return_value,
        layers=LAYERS,
        context=NATIVE_CONTEXT,
        layer_bytes=(1000,) * LAYERS,
        kv_bytes_per_token=((1 << 30) // TOKENS_PER_GIB // LAYERS,) * LAYERS,
        splits=(),
    )
    await home.ben.pull()
    await home.ben.stop()
    await home.ben.start()
    await trio.sleep(1)
    cluster = home.anna.cluster
    assert sort_by_last_check(cluster, MODEL, ["carl", "anna", "ben"]) == ["ben", "anna", "carl"]
    contexts = home.anna.manager.unloaded_contexts
    stored = [
        replace(model, max_context=NATIVE_CONTEXT)
        for model in stored_models(cluster.live_records())
    ]
    for gib in (40, 8):
        device = Device(kind="cuda", offer=gib << 30, tflops=1, bandwidth=1, executors=("torch",))
        cluster.update(devices=(device,))
        listed = await contexts.forecast(stored)
        assert gib - 1 < listed[MODEL] / TOKENS_PER_GIB < gib
    assert (home.anna.describe.call_count, home.ben.describe.call_count) == (0, 1)


@pytest.mark.parametrize(
    ("config", "files", "limit"),
    [
        (BERT, {"sentence_bert_config.json": {"max_seq_length": 256}}, 256),
        (BERT, {"tokenizer_config.json": {"model_max_length": 128}}, 128),
        (
            BERT | {"model_type": "roberta", "max_position_embeddings": 514, "pad_token_id": 1},
            {},
            512,
        ),
        (
            {"max_position_embeddings": 4096},
            {"tokenizer_config.json": {"model_max_length": 9}},
            4096,
        ),
    ],
    ids=["sentence-transformers", "tokenizer", "offset-positions", "chat-model"],
)
def test_stored_model_lists_the_limit_that_it_has_when_loaded(tmp_path, config, files, limit):
    write_model(tmp_path, config=config)
    for name, content in files.items():
        (tmp_path / name).write_text(json.dumps(content))
    assert summarize(tmp_path, "").context == limit
