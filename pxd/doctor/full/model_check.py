"""Checks one model on one executor, and finds the first layer that is wrong."""

import json
import math
import subprocess
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from statistics import median

import httpx
import msgspec
import psutil

from pxd.cluster.executor_kinds import KINDS
from pxd.cluster.records import LLAMA_CPP
from pxd.doctor.findings import Finding, ok, problem, warning
from pxd.doctor.full import engine_alone
from pxd.doctor.full.engine_alone import ENGINES, Comparison, Completion
from pxd.doctor.full.models import DEPTHS, HYBRID, KNOWN_LOGPROBS, CheckedModel, write_tiny
from pxd.doctor.full.private_cluster import (
    TIMEOUT_S,
    CheckFailed,
    DoesNotFit,
    last_line,
    private_cluster,
)
from pxd.doctor.full.requests import Requests, tokens_per_s
from pxd.executors.environments import python_for
from pxd.executors.protocol import ExecutorError
from pxd.models.local_models import gguf_of
from pxd.units import layer_range
from pxd.views.formats import rate, seconds
from pxd.views.status_types import ClusterStatus

# The error that rounding explains; see `Comparison`. It is the median token's, because rounding
# gives single tokens other experts. On a CPU, the tiny models have up to 0.06 in bfloat16, and
# 0.002 in llama.cpp's float16. A deep or quantised model has more.
MAX_ERROR, MAX_TINY_ERROR, MAX_TINY_GGUF_ERROR = 0.3, 0.15, 0.05
MAX_GAP = 2.0
STRICTER = 0.5
"""A fault grows from layer to layer. So does rounding, and the search for a layer allows less."""
TINY_NODE_GIB = {"sglang": 4.0}
NODE_GIB = 2.0
"""The memory of a node with a tiny model."""
SLOW = 0.5
"""Below this share of the engine's speed, a real model gets a warning."""

WHOLE, SPLIT = "whole", "two stages"
GREEDY, LONG, KILLED = "greedy", "long prompt", "killed stage"
CHECKS: dict[str, Callable[[Requests], list[Completion]]] = {
    GREEDY: Requests.greedy,
    "sampled": Requests.sampled,
    "batch": Requests.batch,
    "cached prompt": Requests.cached,
    LONG: Requests.long,
    KILLED: Requests.killed,
}
_FAILURES = (CheckFailed, httpx.HTTPError, ExecutorError, subprocess.TimeoutExpired)


class ModelCheck:
    """Adds to `findings` as it goes, so that an interrupted check keeps what it has."""

    def __init__(
        self,
        model: CheckedModel,
        kind: str,
        root: Path,
        findings: list[Finding],
        show: Callable[[str], None],
    ) -> None:
        """`kind` is as for `pxd start --executor`. `root` is a directory for this kind alone."""
        self._model, self._kind, self._root, self._findings = model, kind, root, findings
        self._on_progress = show
        self._options = ["--executor", kind]
        if model.depth:
            self._options += ["--memory", str(TINY_NODE_GIB.get(kind, NODE_GIB))]
        tiny_error = MAX_TINY_GGUF_ERROR if kind == LLAMA_CPP else MAX_TINY_ERROR
        self._max_error = tiny_error if model.depth else MAX_ERROR
        self._completions: dict[tuple[str, str], list[Completion]] = {}
        """By layout and check."""
        self._stages: dict[str, list[str]] = {}
        self._long_prompt = 0
        self._failed_whole: list[str] = []

    @property
    def _place(self) -> str:
        title = KINDS[self._kind].title if self._kind in KINDS else "pxd"
        return f"{title}, {self._model.name}"

    def _show(self, doing: str) -> None:
        self._on_progress(f"{self._place}: {doing}")

    def _add(self, level: Callable[..., Finding], text: str, *details: str) -> None:
        self._findings.append(level(self._place, text, details=details))

    def _fail(self, layout: str, checks: Sequence[str], why: object, *details: str) -> None:
        self._add(problem, f"{layout}, {', '.join(checks)}: {why}", *details)
        if layout == WHOLE:
            self._failed_whole.append(checks[0] if checks[0] in CHECKS else GREEDY)

    def run(self) -> None:
        if status := self._serve(WHOLE, [check for check in CHECKS if check != KILLED]):
            # Not half, because some layers may have to stay together.
            options = ["--max-layers", str(math.ceil(status.models[0].layers * 0.6))]
            if not self._model.depth:
                options += ["--memory", str(status.nodes[0].devices[0].memory_gib / 2)]
            self._serve(SPLIT, list(CHECKS), options)
        self._compare()
        if self._failed_whole and self._model.depth:
            self._find_layer(self._failed_whole[0])

    def passes_whole(self, check: str) -> bool:
        """Run only one of `CHECKS`, on one node."""
        self._serve(WHOLE, [check])
        self._compare()
        return all(each.level != "problem" for each in self._findings)

    def _serve(
        self, layout: str, checks: Sequence[str], options: Sequence[str] = ()
    ) -> ClusterStatus | None:
        """Collect the completions of `checks`. Returns the status, unless that has failed."""
        check = "loading"

        def show(doing: str) -> None:
            self._show(f"{layout}, {doing}")

        show("starting")
        count, path, options = 1 + (layout == SPLIT), self._model.path, [*self._options, *options]
        try:
            with private_cluster(self._root, path, count, options, show) as nodes:
                status = nodes[0].status()
                self._kind = next(each for each in status.nodes if each.stages).stages[0].executor
                requests = Requests(nodes, self._long_prompt)
                check = "known answers"
                self._check_known(layout, requests)
                for check in checks:
                    show(check)
                    if check == KILLED:
                        status = nodes[0].status()
                    self._completions[layout, check] = CHECKS[check](requests)
                self._long_prompt = requests.long_prompt
                self._describe(layout, status if KILLED in checks else nodes[0].status())
                return status
        except _FAILURES as error:
            if isinstance(error, DoesNotFit) and layout == SPLIT and not self._model.depth:
                self._add(
                    warning, f"{layout}: not checked, because it cannot be split here", str(error)
                )
            else:
                self._fail(layout, [check], error)
            return None

    def _check_known(self, layout: str, requests: Requests) -> None:
        """The engine may itself be wrong on this machine, and then agrees with pxd."""
        name, depth = self._model.name, self._model.depth
        if depth:
            known = json.loads(KNOWN_LOGPROBS.read_text())[f"{name} {depth}"]
            error = median(abs(a - b) for a, b in zip(requests.known(), known, strict=True))
            text = f"log probabilities differ by {error:.3f} from stored ones"
            if error > self._max_error:
                self._fail(layout, ["known answers"], text)
            elif layout == WHOLE:
                self._add(ok, text)
        if layout == WHOLE and (not depth or (name != HYBRID and depth == DEPTHS[name][-1])):
            answer = requests.chat("What is the capital of France?")
            level = ok if "Paris" in answer else problem if depth else warning
            self._add(level, f"asked for the capital of France, it says {answer[:80]!r}")

    def _describe(self, layout: str, status: ClusterStatus) -> None:
        lines = self._stages[layout] = []
        for node in sorted(status.nodes, key=lambda node: [stage.start for stage in node.stages]):
            if node.problem:
                self._add(warning, f"{layout}: {node.problem}")
            for stage in node.stages:
                device, layers = node.devices[stage.device], layer_range(stage.start, stage.end)
                paths = ", ".join(path.name for path in stage.fast_paths if not path.reason)
                where = f"layers {layers} on {device.label} ({device.name})"
                lines.append(f"{where}, with {paths}" if paths else where)
                for path in stage.fast_paths:
                    if path.reason:
                        self._add(warning, f"{layout}: {where}, without {path.name}", path.reason)
                if stage.restarts:
                    self._fail(layout, [f"layers {layers}"], "the engine has crashed")

    def _compare(self) -> None:
        if not self._completions:
            return
        engine = ENGINES[self._kind][0]
        self._show(f"comparing with {engine} alone")
        try:
            comparisons = self._ask_engine()
        except _FAILURES as error:
            self._add(problem, f"{engine} alone did not run, so nothing was compared: {error}")
            return
        compared = {
            key: [next(comparisons) for _ in each] for key, each in self._completions.items()
        }
        for layout in (WHOLE, SPLIT):
            checks = {check: each for (where, check), each in compared.items() if where == layout}
            judged = {check: self._judge(each) for check, each in checks.items()}
            if wrong := [check for check, (_, is_right) in judged.items() if not is_right]:
                lines = (f"{check}: {judged[check][0]}" for check in wrong)
                why = f"pxd's output differs from {engine}"
                self._fail(layout, wrong, why, *self._stages.get(layout, ()), *lines)
            elif checks:
                self._passed(layout, checks)

    def _judge(self, comparisons: Sequence[Comparison]) -> tuple[str, bool]:
        errors = [median(each.errors) for each in comparisons if each.errors]
        gaps = [gap for each in comparisons for gap in each.gaps]
        text = (
            f"{gaps.count(0)} of {len(gaps)} tokens as on {ENGINES[self._kind][0]} alone, "
            f"error {max(errors):.3f} (limit {self._max_error:g}), gap {max(gaps):.2f}"
        )
        return text, max(errors) <= self._max_error and max(gaps) <= MAX_GAP

    def _passed(self, layout: str, checks: dict[str, list[Comparison]]) -> None:
        text, _ = self._judge([each for group in checks.values() for each in group])
        lines, is_slow = [f"passed: {', '.join(checks)}"], False
        for check, (*_, alone) in checks.items():
            ours = self._completions[layout, check][-1]
            if check == GREEDY:
                doing, speeds = "decodes", [tokens_per_s(each.times) for each in (ours, alone)]
            elif check == LONG:
                doing = f"reads {len(ours.prompt):,} tokens at"
                speeds = [len(ours.prompt) / each.times[0] for each in (ours, alone)]
            else:
                continue
            lines.append(f"{doing} {rate(speeds[0])} tokens a second; alone {rate(speeds[1])}")
            is_slow |= speeds[0] < SLOW * speeds[1]
        if KILLED in checks:
            pause = max(b - a for a, b in pairwise(self._completions[layout, KILLED][0].times))
            lines.append(f"resumes {seconds(pause)} after its last stage is killed")
        self._add(ok, f"{layout}: {text}", *self._stages.get(layout, ()), *lines)
        if is_slow and layout == WHOLE and not self._model.depth:
            self._add(warning, f"it has less than {SLOW:.0%} of the speed of the engine alone")

    def _ask_engine(self) -> Iterator[Comparison]:
        completions = [each for group in self._completions.values() for each in group]
        (self._root / engine_alone.COMPLETIONS).write_bytes(msgspec.json.encode(completions))
        path, (python, variables) = self._model.path, python_for(self._kind)
        arguments = (self._kind, path if path.is_dir() else gguf_of(path), self._root)
        # On a busy machine, more threads than idle cores would mostly wait for each other.
        idle = (psutil.cpu_count(logical=False) or 1) * (1 - psutil.cpu_percent(0.3) / 100)
        variables.setdefault("OMP_NUM_THREADS", str(max(1, round(idle))))
        done = subprocess.run(
            [python, "-P", "-m", engine_alone.__name__, *arguments],
            env=variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            errors="replace",
            timeout=2 * TIMEOUT_S,
            check=False,
        )
        if done.returncode:
            raise CheckFailed(f"exit code {done.returncode}: {last_line(done.stderr)}")
        result = (self._root / engine_alone.COMPARISONS).read_bytes()
        return iter(msgspec.json.decode(result, type=list[Comparison]))

    def _find_layer(self, check: str) -> None:
        """Repeat a check that has failed with fewer layers, by bisection."""
        name, depths = self._model.name, DEPTHS[self._model.name]

        def fails(depth: int) -> bool:
            self._show(f"finding the wrong layer: trying the first {depth}")
            model = write_tiny(name, depth, self._kind, self._root)
            trial = ModelCheck(model, self._kind, self._root, [], lambda _: None)
            trial._max_error *= STRICTER
            trial._long_prompt = self._long_prompt
            return not trial.passes_whole(check)

        end = depths[bisect_left(depths[:-1], True, key=fails)]
        start = end - depths.step
        place = f"layer {end}" if depths.step == 1 else f"layers {layer_range(start, end)}"
        if start:
            self._add(problem, f"the fault first appears in {place}: the layers before that pass")
        elif self._completions:
            self._add(problem, f"the fault is in {place}, or in code that all layers share")
