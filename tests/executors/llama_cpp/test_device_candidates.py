"""A card that finds candidates gives the tokens of a host that reads all logits."""

import pytest

pytest.importorskip("llama_cpp")

from pxd.executors.llama_cpp import device_candidates
from pxd.executors.llama_cpp.device_candidates import CandidateFinder
from pxd.executors.llama_cpp.library import llama
from pxd.request_options import SamplingParams
from tests.executors.llama_cpp.answers import message
from tests.executors.llama_cpp.tiny_mtp import SPLIT, WHOLE, start, with_head
from tests.models.gguf_files import directory_of

SETTINGS = {
    "top-k": SamplingParams(temperature=1.5, top_k=20, top_p=0.9, seed=7),
    "greedy": SamplingParams(temperature=0),
    "top-p": SamplingParams(temperature=1, top_p=0.6, seed=7),
    "penalty": SamplingParams(temperature=1.5, top_k=20, presence_penalty=1.5, seed=7),
    "unfiltered": SamplingParams(temperature=1.5, seed=7),
}
PROMPTS = [message(index, 40 + 31 * index) for index in range(4)]


def answer(pipeline, sampling, drafts=0):
    pipeline.start()
    outputs = pipeline.run(PROMPTS, 20, drafts=drafts, sampling=sampling, arrivals=[0, 0, 5, 9])
    return [output.tokens for output in outputs]


@pytest.mark.parametrize(
    ("family", "bounds"),
    [pytest.param("qwen35", WHOLE, id="hybrid"), pytest.param("glm4moe", SPLIT, id="split")],
)
def test_tokens_equal_those_of_the_host(card, tmp_path, monkeypatch, family, bounds):
    pipeline = start(directory_of(with_head(tmp_path, family), tmp_path), bounds)
    runs = [(sampling, drafts) for sampling in SETTINGS.values() for drafts in (0, 3)]
    on_device = [answer(pipeline, *run) for run in runs]
    assert not pipeline.engines[-1].runner._context._finder._is_broken
    monkeypatch.setattr(CandidateFinder, "begin", lambda *_: None)
    assert on_device == [answer(pipeline, *run) for run in runs]


def test_no_logits_leave_the_card_for_a_top_k(card, tmp_path, monkeypatch):
    pipeline = start(directory_of(with_head(tmp_path, "qwen35"), tmp_path), WHOLE)
    expected = answer(pipeline, SETTINGS["top-k"])  # The first results are checked.
    context = pipeline.engines[0].runner._context
    copied = context._read_output(llama.llama_get_logits, 1, 320)
    copied[:] = 0
    rows = []
    read_rows = CandidateFinder._read_rows
    monkeypatch.setattr(
        CandidateFinder, "_read_rows", lambda self, some: rows.extend(some) or read_rows(self, some)
    )
    assert answer(pipeline, SETTINGS["top-k"]) == expected
    assert not rows
    assert not copied.any()


def test_a_wrong_top_k_is_noticed_and_never_used(card, tmp_path, monkeypatch, caplog):
    path = directory_of(with_head(tmp_path, "qwen35"), tmp_path)
    expected = answer(start(path, WHOLE), SETTINGS["top-k"])
    ggml = device_candidates.ggml
    top_k = ggml.ggml_top_k
    negate = device_candidates.declare("ggml_neg", *[device_candidates._POINTER] * 3)
    monkeypatch.setattr(ggml, "ggml_top_k", lambda arena, x, k: top_k(arena, negate(arena, x), k))
    assert answer(start(path, WHOLE), SETTINGS["top-k"]) == expected
    assert "top-k is wrong" in caplog.text
