"""A card that finds candidates gives the tokens of a host that reads all logits."""

import operator

import pytest

pytest.importorskip("llama_cpp")

from pxd.backends.llama_cpp import device_candidates
from pxd.backends.llama_cpp.device_candidates import CandidateFinder
from pxd.backends.llama_cpp.library import llama
from pxd.cluster.reports import FastPath
from pxd.request_options import SamplingParams, Score
from pxd.worker.checks import fast_paths
from pxd.worker.mtp import MtpDrafter
from tests.backends.llama_cpp.answers import message
from tests.backends.llama_cpp.tiny_mtp import SPLIT, WHOLE, start, with_head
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


@pytest.mark.parametrize("sampling", SETTINGS)
def test_drafts_read_no_row_and_are_mostly_those_of_the_host(card, tmp_path, monkeypatch, sampling):
    pipeline = start(directory_of(with_head(tmp_path, "qwen35"), tmp_path), WHOLE)
    head = pipeline.engines[0].runner.config.mtp_head
    drafts = []
    draft = MtpDrafter.draft
    monkeypatch.setattr(
        MtpDrafter, "draft", lambda *args: drafts.append(draft(*args)) or drafts[-1]
    )

    def first_drafts():
        """Return those after each prompt, which earlier drafts have no part in."""
        drafts.clear()
        for prompt in PROMPTS:
            pipeline.start()
            pipeline.run([prompt], 1, drafts=3, sampling=SETTINGS[sampling])
        return [token for [tokens] in drafts for token in tokens]

    answer(pipeline, SETTINGS[sampling], drafts=3)  # The first results are checked.
    with monkeypatch.context() as patch:
        patch.setattr(head, "_read_logits", None)
        patch.setattr(head._finder, "_read_rows", None)
        on_device = first_drafts()
    head._finder = None
    on_host = first_drafts()
    assert len(on_device) == len(on_host) == 3 * len(PROMPTS)
    # Without a top-k, a token beyond the candidates may win on the host.
    min_equal = len(on_host) // 2 if sampling in ("top-p", "unfiltered") else len(on_host)
    assert sum(map(operator.eq, on_device, on_host)) >= min_equal


def test_a_wrong_top_k_is_noticed_and_never_used(card, tmp_path, monkeypatch, caplog):
    path = directory_of(with_head(tmp_path, "qwen35"), tmp_path)
    expected = answer(start(path, WHOLE), SETTINGS["top-k"])
    ggml = device_candidates.ggml
    top_k = ggml.ggml_top_k
    negate = device_candidates.declare("ggml_neg", *[device_candidates._POINTER] * 3)
    monkeypatch.setattr(ggml, "ggml_top_k", lambda arena, x, k: top_k(arena, negate(arena, x), k))
    assert answer(start(path, WHOLE), SETTINGS["top-k"]) == expected
    assert "top-k is wrong" in caplog.text


@pytest.mark.parametrize(
    "is_faulty",
    [
        pytest.param(lambda rows, run: rows == 4, id="large batch"),
        pytest.param(lambda rows, run: run >= 3, id="replayed graph"),
    ],
)
def test_a_fault_in_only_the_last_row_is_noticed(card, tmp_path, monkeypatch, caplog, is_faulty):
    path = directory_of(with_head(tmp_path, "qwen35"), tmp_path)
    expected = answer(start(path, WHOLE), SETTINGS["top-k"])
    queue_reads = CandidateFinder.queue_reads

    def read_wrongly(finder):
        queue_reads(finder)  # The simulated card copies at once.
        if is_faulty(finder._num_rows, finder._num_runs + 1):
            finder._results[1, finder._num_rows - 1] *= 2

    monkeypatch.setattr(CandidateFinder, "queue_reads", read_wrongly)
    assert answer(start(path, WHOLE), SETTINGS["top-k"]) == expected
    assert "top-k is wrong" in caplog.text


@pytest.mark.parametrize(("sampling", "max_waits"), [("top-k", 1), ("unfiltered", 2)])
def test_host_waits_once_for_candidates_and_once_for_other_rows(
    card, tmp_path, sampling, max_waits
):
    pipeline = start(directory_of(with_head(tmp_path, "qwen35"), tmp_path), WHOLE)
    for _ in range(2):  # The first results are checked.
        card.new_events()
        pipeline.start(has_mtp=False)
        pipeline.run(PROMPTS, 20, sampling=SETTINGS[sampling])
    names = [event.name for event in card.new_events() if event.name in ("pass", "read")]
    waits = [part.count("read") for part in " ".join(names).split("pass")]
    assert max(waits[-15:-3]) == max_waits


def test_no_step_pins_memory(card, tmp_path):
    pipeline = start(directory_of(with_head(tmp_path, "qwen35"), tmp_path), WHOLE)
    card.new_events()
    first, *rest = PROMPTS[0]
    scoring = {"sampling": SamplingParams(logprobs=1), "task": Score(tuple(rest))}
    pipeline.run([[first]], len(rest) + 2, **scoring)
    assert "pinned" not in {event.name for event in card.new_events()}


@pytest.mark.parametrize("name", ["device-top-k", "prepared-steps", "run-ahead"])
def test_each_path_of_a_gpu_can_be_turned_off(card, tmp_path, monkeypatch, name):
    path = directory_of(with_head(tmp_path, "qwen35"), tmp_path)

    def run():
        pipeline = start(path, WHOLE)
        [engine] = pipeline.engines
        prepared = []
        engine.runner.config = engine.runner.config._replace(prepare=prepared.append)
        pipeline.start(has_mtp=False)
        card.new_events()
        [output] = pipeline.run(PROMPTS[:1], 20, sampling=SETTINGS["top-k"])
        in_use = {
            "device-top-k": engine.runner.config.finds_candidates,
            "prepared-steps": bool(prepared),
            "run-ahead": any(step.is_ahead for step in pipeline.steps),
        }
        return output.tokens, {name for name, is_used in in_use.items() if not is_used}

    tokens, unused = run()
    assert not unused
    monkeypatch.setattr(fast_paths, "_disabled", {name: FastPath(name, "turned off")})
    assert run() == (tokens, {name})
