"""Drafts of a file's MTP head, against a plain loop on llama.cpp. The weights are random, so only
the shared noise of seeded sampling gets draft tokens accepted."""

import ctypes
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from pxd.models.formats.gguf import read_header
from tests.simulated_card.card import SimulatedCard, skip_without_card
from tests.support.markers import extended_except

pytest.importorskip("llama_cpp")

from pxd.backends.llama_cpp.context import LlamaContext
from pxd.backends.llama_cpp.describe import describe
from pxd.backends.llama_cpp.library import llama
from pxd.models.describe import describe_files
from pxd.request_options import SamplingParams
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.serving.model_manager.specs import combine_costs
from pxd.wire import MAX_MTP_TOKENS
from pxd.worker.mtp import MAX_MTP_BATCH, DraftRequest, MtpDrafter
from tests.backends.llama_cpp.tiny import (
    MTP,
    VOCAB_SIZE,
)
from tests.backends.llama_cpp.tiny_mtp import LAYERS, SPLIT, WHOLE, start, with_head
from tests.backends.scheduled import GREEDY, ScheduledPipeline
from tests.models.gguf_files import directory_of

PROMPT = np.random.default_rng(0).integers(0, 256, 2 * MAX_MTP_BATCH - 20).tolist()
SEEDED = SamplingParams(temperature=1.5, seed=7)


def plain_drafts(file: Path, text: Sequence[int], lengths: Sequence[int]) -> list[tuple[int, ...]]:
    """The greedy draft tokens after so many tokens of `text`."""
    model_params, params = llama.llama_model_default_params(), llama.llama_context_default_params()
    model_params.load_mtp, params.n_threads, params.n_threads_batch = True, 1, 1
    model = llama.llama_model_load_from_file(bytes(file), model_params)
    target = llama.llama_init_from_model(model, params)
    params.ctx_type = llama.LLAMA_CONTEXT_TYPE_MTP
    head = llama.llama_init_from_model(model, params)
    width = llama.llama_model_n_embd_out(model)

    def run(context: Any, tokens: Sequence[int], hidden: np.ndarray | None = None) -> np.ndarray:
        llama.llama_set_embeddings_nextn(context, True, context == head)
        ids = (ctypes.c_int32 * len(tokens))(*tokens)
        batch = llama.llama_batch_get_one(ids, len(ids))
        if hidden is not None:
            batch.embd = hidden.ctypes.data_as(ctypes.POINTER(ctypes.c_float))
        assert llama.llama_decode(context, batch) == 0
        states = llama.llama_get_embeddings_nextn(context)
        return np.ctypeslib.as_array(states, (1 if context == head else len(ids), width)).copy()

    before, results = np.vstack([np.zeros(width, np.float32), run(target, text)]), []
    for length in lengths:
        llama.llama_memory_clear(llama.llama_get_memory(head), False)
        run(head, text[: length - 1], before)
        token, hidden, tokens = text[length - 1], before[length - 1], []
        for _ in range(MAX_MTP_TOKENS):
            hidden = run(head, [token], hidden)
            token = int(np.argmax(llama.llama_get_logits_ith(head, -1)[:VOCAB_SIZE]))
            tokens.append(token)
        results.append(tuple(tokens))
    for context in (head, target):
        llama.llama_free(context)
    llama.llama_model_free(model)
    return results


@pytest.mark.parametrize("bounds", [WHOLE, SPLIT], ids=["whole", "split"])
@pytest.mark.parametrize(
    "family",
    extended_except(
        [
            *("qwen35", "qwen35moe", "qwen3next", "qwen4exp"),
            *("glm4moe", "glm-5", "deepseek-v3", "deepseek32"),
        ],
        "qwen35",
        "qwen4exp",
        "glm4moe",
    ),
)
def test_mtp_drafts_match_a_plain_llama_cpp_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, family: str, bounds: Sequence[int]
) -> None:
    file = with_head(tmp_path, family, own_ends=family in ("glm4moe", "deepseek-v3"))
    drafts, draft = {}, MtpDrafter.draft

    def greedily(self: MtpDrafter, requests: Sequence[DraftRequest], count: int) -> list[list[int]]:
        greedy = draft(self, [request._replace(params=GREEDY) for request in requests], count)
        for request, tokens in zip(requests, greedy, strict=True):
            length = self._contexts[request.request_id].next_position + 1
            if length > len(PROMPT):
                drafts[length] = tuple(tokens)
        return draft(self, requests, count)

    monkeypatch.setattr(MtpDrafter, "draft", greedily)
    pipeline = start(directory_of(file, tmp_path), bounds)
    prompts = [PROMPT[50:70], PROMPT, PROMPT[90:99]]  # The others share the head's passes.
    _, output, _ = pipeline.run(
        prompts, 30, drafts=MAX_MTP_TOKENS, sampling=SEEDED, arrivals=[0, 0, 9]
    )
    accepted = np.diff([*drafts]) - 1
    assert 0 in accepted
    assert any(0 < count < MAX_MTP_TOKENS for count in accepted), "no draft was partly accepted"
    lengths = [length for length in drafts if length <= len(PROMPT) + 30]
    expected = plain_drafts(file, PROMPT + output.tokens, lengths)
    # Rounding may decide a near tie, or which experts run.
    assert sum(drafts[n] != each for n, each in zip(lengths, expected, strict=True)) <= 1


@pytest.mark.parametrize("bounds", [WHOLE, SPLIT], ids=["whole", "split"])
@pytest.mark.parametrize("family", extended_except(["qwen35", "qwen4exp"], "qwen35"))
def test_mtp_on_a_hybrid_model_keeps_tokens_with_one_pass_per_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, family: str, bounds: Sequence[int]
) -> None:
    pipeline = start(directory_of(with_head(tmp_path, family), tmp_path), bounds)
    passes, run = [], LlamaContext._run
    monkeypatch.setattr(LlamaContext, "_run", lambda *given: passes.append(run(*given)))
    for sampling in (GREEDY, SEEDED):
        outputs = []
        for drafts in (0, MAX_MTP_TOKENS):
            pipeline.start()
            passes.clear()
            [first] = pipeline.run([PROMPT], 30, drafts=drafts, sampling=sampling)
            turn = PROMPT + first.tokens + PROMPT[:20]
            [second] = pipeline.run([turn], 30, drafts=drafts, sampling=sampling)
            assert second.cached >= BLOCK_TOKENS
            outputs.append((first.tokens, second.tokens))
            steps = [step for step in pipeline.steps if step.rows]
            assert len(passes) == len(steps) * len(pipeline.engines)
            assert sum(step.rows[0].num_samples > 1 for step in steps) >= 5 * drafts
        assert outputs[0] == outputs[1]
    assert len(steps) < 50, "draft tokens are sampled with the request's noise"


@pytest.mark.parametrize("fault", ["missing", "not-finite"])
def test_missing_or_nan_mtp_head_is_disabled_and_the_model_still_serves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    if fault == "missing":
        # Undoing a `delitem` would reorder the tensors, and so change later tests' weights.
        monkeypatch.setitem(MTP, "nextn.eh_proj", ())
    file = with_head(tmp_path, "qwen35")
    if fault == "not-finite":
        with file.open("r+b") as opened:
            opened.seek(read_header(file).tensors[f"blk.{LAYERS}.nextn.enorm.weight"].offset)
            opened.write(np.float32("nan").tobytes())
    pipeline = start(directory_of(file, tmp_path), SPLIT)
    reasons = [path.reason for path in pipeline.infos[-1].fast_paths if path.name == "mtp"]
    assert ["not finite" in reason for reason in reasons] == [True] * (fault == "not-finite")
    assert not pipeline.infos[-1].capabilities.has_mtp
    assert len(pipeline.run([PROMPT[:20]], 3, drafts=3)[0].tokens) == 3


def test_the_last_stage_gets_the_embeddings_and_memory_for_the_head(tmp_path: Path) -> None:
    file = with_head(tmp_path, "qwen35")
    path, tensors = directory_of(file, tmp_path), read_header(file).tensors
    head = {name for name in tensors if name.startswith(f"blk.{LAYERS}.")}
    assert describe_files(path).tensors_for(8, LAYERS) >= {"token_embd.weight", *head}
    cost = combine_costs(describe(path), None)
    beside = cost.non_layer_bytes(embedding=False) - cost.lm_head_bytes
    assert beside > sum(tensors[name].nbytes for name in head)


def test_mtp_experts_go_to_ram_when_host_layers_covers_all_layers(tmp_path: Path) -> None:
    skip_without_card()
    file = with_head(tmp_path, "qwen35moe")
    path = directory_of(file, tmp_path)
    card = SimulatedCard(tmp_path / "card")
    with card.plugged_in():
        pipeline = ScheduledPipeline.load(path, WHOLE, ("llama.cpp",), host_layers=LAYERS)
    assert pipeline.infos[0].capabilities.has_mtp
    tensors = read_header(file).tensors
    on_host = (name for name in tensors if "_exps" in name or "token_embd" in name)
    pinned = [event.size for event in card.new_events() if event.name == "pinned"]
    assert sum(tensors[name].nbytes for name in on_host) in pinned
