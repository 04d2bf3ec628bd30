import json
import os
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import httpx
import numpy as np
import pytest

from pxd.admin.operations.access_files import write_model_settings
from pxd.cluster.model_entry import ModelEntry
from pxd.cluster.model_settings import SettingsTable
from pxd.doctor.findings import Finding
from pxd.doctor.full.engine_alone import TOP_K, Completion, compare
from pxd.doctor.full.model_check import LONG, ModelCheck, judge_cache_hit
from pxd.doctor.full.models import HYBRID, find_on_disk, write_tiny_model
from pxd.doctor.full.private_cluster import CheckFailed
from pxd.doctor.full.report import examine_fully
from pxd.doctor.full.requests import CheckClient
from pxd.models.errors import ModelError
from pxd.scheduler.sampling import gumbel_noise
from pxd.settings import DataFiles


def test_compare_measures_the_logit_gap_of_greedy_and_seeded_tokens() -> None:
    logits = np.concatenate([[0, -0.01], np.linspace(-2, -4, 98)]).astype(np.float32)
    greedy = compare(Completion(tokens=[0, 1, 2]), [logits] * 3, [])
    assert greedy.gaps == pytest.approx([0, 0.01, 2], abs=1e-5)
    flat = np.linspace(0, -0.1, TOP_K, dtype=np.float32)
    logits = np.concatenate([flat[:-1], [-9, -20]])
    tokens = [int(np.argmax(logits + gumbel_noise(3, 1 + n, len(logits)))) for n in range(8)]
    for seed, is_right in ((3, True), (4, False)):
        sampled = compare(Completion(prompt=[0], tokens=tokens, seed=seed), [logits] * 8, [])
        assert (max(sampled.gaps) < 1) == is_right


def test_judge_cache_hit_tolerates_only_rounding_sized_differences() -> None:
    computed = Completion(tokens=[1, 2, 3, 4, 5], top=[[-1.0]] * 5)
    hit = Completion(tokens=[1, 7, 7, 7, 7], top=[[-1.05]] * 2 + [[-3.0]] * 3)
    for rounding, is_right in ((0.001, False), (0.03, True)):
        assert judge_cache_hit(hit, computed, [rounding] * 20)[1] == is_right


def test_the_keep_alive_chunks_of_a_slow_prompt_are_skipped() -> None:
    choice = {"prompt_token_ids": [5, 6], "token_ids": [1, 2], "logprobs": None}
    chunks = [{"choices": [], "usage": None}, {"choices": [choice]}]
    stream = "".join(f"data: {json.dumps(chunk)}\n\n" for chunk in chunks)
    transport = httpx.MockTransport(lambda _: httpx.Response(200, text=stream))
    with httpx.Client(base_url="http://node", transport=transport) as http:
        assert CheckClient([SimpleNamespace(http=http)], None)._prompt_ids == [5, 6]


def test_a_refused_stream_fails_with_the_nodes_message() -> None:
    body = json.dumps({"error": {"message": "it does not fit"}}).encode()
    transport = httpx.MockTransport(lambda _: httpx.Response(503, content=iter([body])))
    with (
        httpx.Client(base_url="http://node", transport=transport) as http,
        pytest.raises(CheckFailed, match="it does not fit"),
    ):
        CheckClient([SimpleNamespace(http=http)], None)


def test_find_on_disk_resolves_a_model_name_without_a_daemon(tmp_path: Path) -> None:
    files, path = DataFiles(tmp_path), write_tiny_model(HYBRID, 2, "llama.cpp", tmp_path).path
    entry = ModelEntry(stamp=2, name="Mine", source=str(path), current="files")
    write_model_settings(files.model_settings, SettingsTable(names=(entry,)))
    assert find_on_disk("mine", files).path == path
    with pytest.raises(ModelError, match="pxd pull"):
        find_on_disk("nobody/nothing", files)


def test_examine_fully_reports_startup_failure_with_paths_redacted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (python := tmp_path / "python").write_text("#!/bin/sh\necho no driver in /home/jo/x.so\n")
    python.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(python))
    report = examine_fully(None, "mlx", lambda _: None)
    assert [(each.check, each.text) for each in report.findings if each.level == "problem"] == [
        (f"MLX, {model}", "whole, loading: pxd exited: no driver in PATH")
        for model in ("demo", "hybrid")
    ]


@pytest.mark.slow
def test_model_check_passes_when_node_and_bare_engine_tokens_match(tmp_path: Path) -> None:
    findings: list[Finding] = []
    model = write_tiny_model(HYBRID, 2, "llama.cpp", tmp_path)
    check = ModelCheck(
        model, "llama.cpp", tmp_path, findings, lambda _: None, long_prompt_tokens=300
    )
    assert check.passes_whole(LONG), findings
    assert "of 48 tokens as on llama.cpp alone" in findings[-1].text
    assert "a cache hit of 296 tokens differs by 0.00" in str(findings[-1].details)


@pytest.mark.slow
def test_decoding_is_timed_with_an_empty_and_a_full_cache(tmp_path: Path) -> None:
    findings: list[Finding] = []
    model = write_tiny_model("demo", 2, "llama.cpp", tmp_path)
    check = ModelCheck(model, "llama.cpp", tmp_path, findings, print, long_prompt_tokens=300)
    check.time_full_cache()
    [finding] = findings
    assert re.search(r"with an empty cache, and .* have filled [1-9]", finding.text), finding


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.parametrize("is_wrong", [False, True], ids=["right", "wrong"])
@pytest.mark.parametrize("kind", ["llama.cpp", "mlx", "torch"])
def test_doctor_full_locates_a_faulty_layer_and_passes_a_correct_model(
    kind: str, is_wrong: bool
) -> None:
    code = (
        "from pxd.doctor.full import requests; requests.LONG_PROMPT = 700; "
        "from pxd.cli.main import main; main()"
    )
    fault = {"PYTHONPATH": str(Path(__file__).with_name("wrong_layer"))} if is_wrong else {}
    done = subprocess.run(
        [sys.executable, "-c", code, "doctor", "--full", "--json", "--executor", kind],
        env=os.environ | fault,
        capture_output=True,
        check=False,
    )
    texts = [each["text"] for each in json.loads(done.stdout)["findings"]]
    assert done.returncode == is_wrong, texts
    places = re.findall(r"the fault ([^:\n]+)", "\n".join(texts))
    assert places == ["first appears in layer 3", "first appears in layers 3–4"] * is_wrong
