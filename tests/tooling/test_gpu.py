"""`scripts/check gpu` and `scripts/bench gpu`, without a GPU and on the simulated card."""

import os
import re
import subprocess
import sys
from contextlib import contextmanager

import numpy as np
import psutil
import pytest

from pxd.doctor.findings import ok, problem, warning
from tests.checks.bench.race import has_failures, print_table, race
from tests.checks.gpu import parts
from tests.checks.gpu.device import NO_GPU, NvidiaGpu
from tests.checks.gpu.models import write_model
from tests.checks.gpu.random_gguf import NUM_SILENT_TOKENS
from tests.simulated_card.card import skip_without_card
from tests.support.errors import BenchError

CHECK = (sys.executable, "-m", "tests.checks.gpu")
BENCH = (sys.executable, "-m", "tests.checks.bench", "gpu")


def run(*command):
    return subprocess.run(command, capture_output=True, text=True, timeout=600)


@pytest.fixture
def nvidia_smi(tmp_path, monkeypatch):
    def install(script):
        (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\n{script}")
        (tmp_path / "nvidia-smi").chmod(0o755)
        monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")

    return install


@pytest.mark.parametrize("command", [CHECK, BENCH])
def test_without_a_gpu_it_says_so_in_one_line(nvidia_smi, command):
    nvidia_smi("exit 9")
    done = run(*command)
    assert (done.returncode, done.stdout, done.stderr) == (1, "", f"{NO_GPU}\n")


def test_a_real_gpu_counts_only_the_memory_of_the_given_processes(nvidia_smi):
    nvidia_smi(f"""case "$*" in
        *name,uuid*) echo "NVIDIA H200, GPU-1234" ;;
        *driver_version*) echo 580.1 ;;
        *compute-apps*) printf '{os.getpid()}, 300\\n1, 5000\\n{os.getppid()}, [N/A]\\n' ;;
        *utilization*) printf '0\\n40\\n60\\n' ;;
        esac""")
    gpu = NvidiaGpu()
    assert gpu.environment()["CUDA_VISIBLE_DEVICES"] == "GPU-1234"
    assert gpu.used_bytes([psutil.Process(), psutil.Process().parent()]) == 300 << 20
    with gpu.watch_busy_share() as busy_share:
        pass
    assert busy_share() == 0.5


def test_findings_pass_only_without_warnings_and_with_stages_on_the_gpu():
    def passed(device):
        text = "two stages: 9 of 10 tokens as on it alone, error 0.012 (limit 0.15), gap 0.10"
        return ok("it", text, details=(f"layers 1–4 on {device} (a)", "resumes 2 s after a kill"))

    outcome = parts.summarize([passed("cuda:0"), passed("cuda:0")])
    assert outcome.state == "passed"
    assert outcome.detail.startswith("18 of 20 tokens equal, error 0.012 (limit 0.15)")
    assert parts.summarize([passed("cpu")]).state == "FAILED"
    for fault in (warning, problem):
        outcome = parts.summarize([passed("cuda:0"), fault("it", "without cuda-graphs")])
        assert (outcome.state, outcome.detail) == ("FAILED", "without cuda-graphs")


def test_servers_take_turns_and_the_table_compares_times_and_rates(capsys):
    starts = []

    @contextmanager
    def serve(name, _group):
        starts.append(name)
        if name == "broken":
            raise BenchError("it does not start")
        yield {"own": 2.0, "peer": 3.0}[name] * starts.count(name)

    def rows(value, count):
        yield "a token, ms", value
        yield f"{count + 1} users, tokens/s", value

    columns = race(["own", "peer", "broken"], serve, [["rows:3"]], {"rows": rows}, rounds=3)
    assert starts == ["own", "peer", "broken"] * 3
    assert has_failures(columns)
    print_table(columns, [("own", "peer"), ("own", "absent")])
    table = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    assert table[1:] == [
        "a token, ms 4.00 (2.00–6.00) 6.00 (3.00–9.00) - 1.50",
        "4 users, tokens/s 4.00 (2.00–6.00) 6.00 (3.00–9.00) - 0.67",
        "it has failed in - - rows:3",
    ]


@pytest.mark.parametrize("name", ["dense", "moe", "hybrid"])
def test_random_models_have_logits_that_depend_on_earlier_tokens(name, tmp_path):
    pytest.importorskip("llama_cpp")
    from tests.backends.llama_cpp.plain import PlainLlama

    file = write_model(name, "llama.cpp", tmp_path)
    first, second = (PlainLlama(file).decode([token, 500, 600]) for token in (300, 400))
    assert not first[:NUM_SILENT_TOKENS].any()
    assert 2 < first.std() < 8
    assert np.abs(first - second).max() > 0.5


@pytest.mark.parametrize(
    "part",
    ["memory", *(pytest.param(name, marks=pytest.mark.extended) for name in ("moe", "cuts"))],
)
def test_check_passes_on_the_simulated_card_and_shows_skipped_engines(part):
    skip_without_card()
    done = run(*CHECK, "--card", "rtx-5090", part)
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(rf"^llama.cpp +{part} +passed", done.stdout, re.M)
    assert re.search(r"^SGLang +all +skipped", done.stdout, re.M)
    assert "which is not a GPU" in done.stdout


@pytest.mark.parametrize("server", ["pxd", pytest.param("pxd2", marks=pytest.mark.extended)])
def test_benchmark_has_each_row_on_simulated_cards(server):
    skip_without_card()
    rows = ("load", "plan", "lone:penalty", "prompt:30", "prompt:1000", "users:2")
    done = run(*BENCH, "--card", "rtx-5090", "--model", "8b", "--servers", server, *rows)
    assert done.returncode == 0, done.stderr
    assert "8b with random weights on a simulated rtx-5090, which is not a GPU" in done.stdout
    for title in ("the load, s", "a lone token, penalty, ms", "first token, ms", "tokens/s"):
        assert re.search(rf"{title} +\d", done.stdout), title
    assert re.search(r"planned: the context +40,960", done.stdout)


@pytest.mark.parametrize(
    "mistake",
    [["lone:hot"], ["race"], ["--model=no"], ["--servers=pxd@no"], ["decode"], ["--link=no"]],
)
def test_benchmark_refuses_a_mistake_before_it_looks_for_a_gpu(mistake):
    done = run(*BENCH, *mistake)
    assert done.returncode == 2
    assert "no such" in done.stderr
