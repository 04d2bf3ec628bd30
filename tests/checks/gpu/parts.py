"""The parts of `scripts/check gpu`. Each runs in a process of its own, and writes its `Outcome`:

python -m tests.checks.gpu.parts KIND PART DIRECTORY [CARD]
"""

import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec

from pxd.cluster.records import LLAMA_CPP
from pxd.doctor.findings import DoctorReport, Finding
from pxd.doctor.full.model_check import MAX_ERROR, MAX_TINY_GGUF_ERROR, ModelCheck
from pxd.doctor.full.models import CheckedModel
from pxd.doctor.full.requests import CheckClient
from pxd.executors.environments import resolve_worker_python
from scripts.packaging.install_llama_cpp import Unavailable
from tests.checks.bench.client import Client
from tests.checks.gpu import daemons
from tests.checks.gpu.cuts import check_cuts
from tests.checks.gpu.device import Gpu, open_gpu
from tests.checks.gpu.models import write_model
from tests.simulated_card.shapes import random_text
from tests.support import gpu_under_test, preloaded
from tests.support.daemon_process import PXD

OUTCOME_FILE = "outcome.json"
NODE_GIB = 4
"""The memory of each daemon that serves a narrow model."""
SIMULATED_PROMPT_TOKENS = 400
"""A simulated card computes on the CPU."""
WATCH_S = 0.2


class Outcome(msgspec.Struct, frozen=True):
    state: Literal["passed", "FAILED", "skipped"]
    detail: str


class Job(NamedTuple):
    kind: str  # of executor
    gpu: Gpu
    directory: Path


def _judge(has_passed: bool, detail: str) -> Outcome:
    return Outcome("passed" if has_passed else "FAILED", detail)


def summarize(findings: Sequence[Finding]) -> Outcome:
    """A warning fails, too: it means that a fast path is off, or that a split was not checked."""
    for finding in findings:
        print(finding.level, finding.check, finding.text, *finding.details, sep=" | ")
    details = [line for finding in findings for line in finding.details]
    if faults := [one for one in findings if one.level in ("warning", "problem")]:
        return _judge(False, "; ".join([faults[0].text, *faults[0].details[-1:]]))
    if not any("CUDA" in line.upper() for line in details if line.startswith("layers ")):
        return _judge(False, "its stages did not run on the GPU")
    texts = " ".join(finding.text for finding in findings)
    counts = [tuple(map(int, pair)) for pair in re.findall(r"(\d+) of (\d+) tokens as on", texts)]
    error, limit = max(re.findall(r"error ([\d.]+) \(limit ([\d.]+)\)", texts))
    equal, total = map(sum, zip(*counts, strict=True))
    pause = next(line for line in details if line.startswith("resumes"))
    return _judge(True, f"{equal} of {total} tokens equal, error {error} (limit {limit}); {pause}")


def run_doctor(job: Job) -> Outcome:
    command = [*PXD, "doctor", "--full", "--executor", job.kind, "--json"]
    command += ["--data-dir", str(job.directory / "data")]
    report = subprocess.run(command, stdout=subprocess.PIPE, check=False).stdout
    findings = msgspec.json.decode(report, type=DoctorReport).findings
    return summarize(findings)


def run_contract(job: Job) -> Outcome:
    """Run the tests that every executor must pass."""
    python, environment = resolve_worker_python(job.kind)
    # CUDA does not survive the forks that make other tests' workers start sooner.
    environment |= {gpu_under_test.ENV_VAR: job.kind} | preloaded.COLD
    command = [python, "-m", "pytest", "tests/backends/contract", "-m", ""]
    command += ["-q", "--tb=short", "-p", "no:cacheprovider", f"--basetemp={job.directory / 'tmp'}"]
    command += ["-n", str(count_jobs()), "--dist", "loadfile"]
    done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=False)
    print(done.stdout)
    last_line = done.stdout.strip().rpartition("\n")[2]
    return _judge(done.returncode == 0, last_line.rpartition(" in ")[0] or last_line)


class _RandomModelCheck(ModelCheck):
    """The doctor's check of a tiny model, without the parts that need its stored answers."""

    def _check_known_answers(self, layout: str, requests: CheckClient) -> None:
        pass

    def _bisect_layers(self, check: str) -> None:
        pass

    def time_full_cache(self) -> None:
        pass


def compare_split(name: str, job: Job) -> Outcome:
    """Serve a model whole and in two daemons, kill a stage, and compare with the engine alone."""
    model = CheckedModel(name, write_model(name, job.kind, job.directory), depth=8)
    findings: list[Finding] = []
    num_tokens = SIMULATED_PROMPT_TOKENS if job.gpu.is_simulated else None
    # Unlike the doctor's own files, these GGUF files are quantized, so they get the usual limit.
    scale = MAX_ERROR / MAX_TINY_GGUF_ERROR if job.kind == LLAMA_CPP else 1
    _RandomModelCheck(
        model,
        job.kind,
        job.directory,
        findings,
        lambda _: None,
        tolerance_scale=scale,
        long_prompt_tokens=num_tokens,
    ).run()
    return summarize(findings)


def run_cuts(job: Job) -> Outcome:
    step = 50 if job.gpu.is_simulated else 1  # `scripts/check architectures` has all for a CPU.
    try:
        return _judge(*check_cuts(job.directory, count_jobs(), step))
    except Unavailable as reason:
        return Outcome("skipped", f"llama.cpp's source is missing: {reason}")


def fill_memory(job: Job) -> Outcome:
    """Fill the context that `--memory` leaves a model, and watch what the driver has given out."""
    has_weights = not job.gpu.is_simulated
    model = write_model("dense-1b", job.kind, job.directory, has_weights=has_weights)
    options = ["--executor", job.kind, "--memory", f"{NODE_GIB + 2}GB", "--devices", "cuda:0"]
    with daemons.serve(job.directory, job.gpu, model, [options]) as [daemon]:
        status = daemon.status()
        context = status.models[0].context
        offer = status.nodes[0].devices[0].memory_gib
        client = Client(daemon.url)
        peak = 0
        with ThreadPoolExecutor(1) as pool:
            # The chat template takes less than the rest.
            answer = pool.submit(client.generate, [random_text(context - 150)], 100)
            while not answer.done():
                peak = max(peak, job.gpu.used_bytes(daemon.program.family()))
                time.sleep(WATCH_S)
            answer.result()
        peak = max(peak, job.gpu.used_bytes(daemon.program.family()))
    if not peak:
        return Outcome("skipped", "the driver does not list the memory of pxd's processes")
    detail = f"{peak / 2**30:.2f} GB of the card at {context:,} tokens; the limit is {offer:.2f} GB"
    return _judge(peak <= offer * 2**30, detail)


def count_jobs() -> int:
    """Return how many processes a part may run at once."""
    return min(max(1, len(os.sched_getaffinity(0)) // 4), 4)


PARTS: dict[str, Callable[[Job], Outcome]] = {
    "doctor": run_doctor,
    "contract": run_contract,
    "dense": partial(compare_split, "dense"),
    "moe": partial(compare_split, "moe"),
    "hybrid": partial(compare_split, "hybrid"),
    "cuts": run_cuts,
    "memory": fill_memory,
}


def main(kind: str, part: str, directory: str, card: str = "") -> None:
    gpu = open_gpu(card, Path(directory), computes=part != "memory")
    if part != "memory":
        os.environ.update(gpu.environment())
    outcome = PARTS[part](Job(kind, gpu, Path(directory)))
    Path(directory, OUTCOME_FILE).write_bytes(msgspec.json.encode(outcome))


if __name__ == "__main__":
    main(*sys.argv[1:])
