"""Checks one model on one executor, and finds the first layer that is wrong.

The model is served in two layouts: whole on one node, and split over two. Each layout runs the
requests of `CHECKS`. Then the engine alone scores their completions; see `engine_alone`. If a tiny
model fails whole, it is cut to fewer and fewer layers to locate the fault.

A tiny model is one that pxd brings along, as opposed to the user's. Two measures judge a
completion, both in nats: the error of its log probabilities, and the gap by which the engine
prefers another token.
"""

import json
import math
import subprocess
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from statistics import fmean, median, quantiles

import httpx
import msgspec
import psutil

from pxd.api_types.status import ClusterStatus
from pxd.cluster.executor_kinds import EXECUTOR_KINDS
from pxd.cluster.records import LLAMA_CPP
from pxd.doctor.findings import Finding, note, ok, problem, warning
from pxd.doctor.full import engine_alone
from pxd.doctor.full.cache_speed import compare_empty_and_full_cache
from pxd.doctor.full.engine_alone import ENGINES, Comparison, Completion
from pxd.doctor.full.models import DEPTHS, HYBRID, KNOWN_LOGPROBS, CheckedModel, write_tiny_model
from pxd.doctor.full.private_cluster import (
    TIMEOUT_S,
    CheckFailed,
    DoesNotFit,
    last_line,
    private_cluster,
)
from pxd.doctor.full.requests import CheckClient, tokens_per_s
from pxd.executors.environments import resolve_worker_python
from pxd.executors.protocol import ExecutorError
from pxd.models.shards import read_indexed_files
from pxd.store.importers.file_names import resolve_gguf_path
from pxd.store.importers.local import write_directory
from pxd.units import format_layer_range
from pxd.views.formats import format_duration, format_rate

# The error that rounding explains; see `Comparison`. It is the median token's, because rounding
# gives single tokens other experts. On a CPU, the tiny models have up to 0.06 in bfloat16, and
# 0.002 in llama.cpp's float16. A deep or quantized model has more.
MAX_ERROR = 0.3
MAX_TINY_ERROR = 0.15
MAX_TINY_GGUF_ERROR = 0.05
MAX_GAP = 2.0
MIN_HIT_TOLERANCE = 0.01
HIT_NOISE_FACTOR = 3
"""A cache hit may differ from the computed answer by this many times the device's rounding."""
BISECT_TOLERANCE_SCALE = 0.5
"""Scales the allowed error in the search for a layer, as fewer layers add less rounding."""
TINY_NODE_GIB = {"sglang": 4.0}
NODE_GIB = 2.0
"""The memory of a node with a tiny model."""
MIN_RELATIVE_SPEED = 0.5
"""Below this share of the engine's speed, a real model gets a warning."""
FILL_S = 120.0
TINY_FILL_S = 5.0
"""For how long prompts fill the KV cache."""

WHOLE = "whole"
SPLIT = "two stages"
GREEDY = "greedy"
LONG = "long prompt"
KILLED = "killed stage"
CHECKS: dict[str, Callable[[CheckClient], list[Completion]]] = {
    GREEDY: CheckClient.run_greedy,
    "sampled": CheckClient.run_sampled,
    "batch": CheckClient.run_batch,
    LONG: CheckClient.run_long_prompt,
    KILLED: CheckClient.run_with_killed_stage,
}
_FAILURES = (CheckFailed, httpx.HTTPError, ExecutorError, subprocess.TimeoutExpired)


def judge_cache_hit(
    hit: Completion, computed: Completion, rounding_errors: Sequence[float]
) -> tuple[str, bool]:
    """Return a summary of how two answers to one prompt differ, and whether rounding explains that.

    `rounding_errors` are the `Comparison.errors` of completions without a hit.
    """
    errors = []
    for index, (ours, theirs) in enumerate(zip(hit.top, computed.top, strict=True)):
        errors.append(fmean(abs(a - b) for a, b in zip(ours, theirs, strict=False)))
        if hit.tokens[index] != computed.tokens[index]:
            break  # From here on, they continue different texts.
    ninth_decile = quantiles(rounding_errors, n=10)[-1]
    limit = max(MIN_HIT_TOLERANCE, HIT_NOISE_FACTOR * ninth_decile)
    error = median(errors)
    text = f"a cache hit of {hit.num_cached:,} tokens differs by {error:.3f} (limit {limit:.3f})"
    return text, error <= limit


class ModelCheck:
    """Checks a model, adding to `findings` as it goes so that an interruption loses nothing."""

    def __init__(
        self,
        model: CheckedModel,
        kind: str,
        root: Path,
        findings: list[Finding],
        show: Callable[[str], None],
        *,
        tolerance_scale: float = 1.0,
        long_prompt_tokens: int | None = None,
    ) -> None:
        """Set up the check.

        Args:
            kind: The executor, as for `pxd start --executor`.
            root: A scratch directory that no other kind of executor uses.
            show: Is called with a line of progress.
            tolerance_scale: Multiplies the allowed error.
            long_prompt_tokens: The length of the long prompt. By default, the first layout picks
                one, and the second reuses it.
        """
        self._model = model
        self._kind = kind
        self._root = root
        self._findings = findings
        self._on_progress = show
        self._options = ["--executor", kind]
        if model.is_tiny:
            self._options += ["--memory", str(TINY_NODE_GIB.get(kind, NODE_GIB))]
        tiny_error = MAX_TINY_GGUF_ERROR if kind == LLAMA_CPP else MAX_TINY_ERROR
        self._max_error = tolerance_scale * (tiny_error if model.is_tiny else MAX_ERROR)
        self._completions: dict[tuple[str, str], list[Completion]] = {}
        """The completions of each layout and check."""
        self._stage_lines: dict[str, list[str]] = {}
        self._long_prompt_tokens = long_prompt_tokens
        self._failed_whole: list[str] = []
        """The checks that failed on one node. `_bisect_layers` repeats the first."""

    @property
    def _title(self) -> str:
        title = EXECUTOR_KINDS[self._kind].title if self._kind in EXECUTOR_KINDS else "pxd"
        return f"{title}, {self._model.name}"

    def _show(self, activity: str) -> None:
        self._on_progress(f"{self._title}: {activity}")

    def _add_finding(self, level: Callable[..., Finding], text: str, *details: str) -> None:
        self._findings.append(level(self._title, text, details=details))

    def _fail(self, layout: str, checks: Sequence[str], reason: object, *details: str) -> None:
        self._add_finding(problem, f"{layout}, {', '.join(checks)}: {reason}", *details)
        if layout == WHOLE:
            # A failure outside `CHECKS`, such as in loading, is reproduced with the simplest check.
            self._failed_whole.append(checks[0] if checks[0] in CHECKS else GREEDY)

    def run(self) -> None:
        if status := self._serve(WHOLE, [check for check in CHECKS if check != KILLED]):
            # Force a split by allowing each node 60% of the layers. Half might not work, because
            # some layers have to stay together.
            options = ["--max-layers", str(math.ceil(status.models[0].layers * 0.6))]
            if not self._model.is_tiny:
                # Both nodes share this machine's memory.
                options += ["--memory", str(status.nodes[0].devices[0].memory_gib / 2)]
            self._serve(SPLIT, list(CHECKS), options)
        self._compare()
        if self._failed_whole and self._model.is_tiny:
            self._bisect_layers(self._failed_whole[0])
        # One of the tiny models is enough.
        if self._kind == LLAMA_CPP and not self._failed_whole and self._model.name != HYBRID:
            self.time_full_cache()

    def time_full_cache(self) -> None:
        assert self._long_prompt_tokens is not None
        options = [*self._options, "--speculate", "off"]
        fill_s = TINY_FILL_S if self._model.is_tiny else FILL_S
        try:
            with private_cluster(self._root, self._model.path, 1, options, self._show) as [node]:
                self._show("timing an empty and a full cache")
                text = compare_empty_and_full_cache(node, self._long_prompt_tokens, fill_s)
            if self._model.is_tiny:
                text += ". A tiny model says little here; try `pxd doctor --full MODEL`"
            self._add_finding(note, text)
        except _FAILURES as error:
            self._add_finding(warning, f"a full cache of 8-bit KV was not timed: {error}")

    def passes_whole(self, check: str) -> bool:
        """Run only one of `CHECKS`, on one node."""
        self._serve(WHOLE, [check])
        self._compare()
        return all(finding.level != "problem" for finding in self._findings)

    def _serve(
        self, layout: str, checks: Sequence[str], options: Sequence[str] = ()
    ) -> ClusterStatus | None:
        """Serve the model in a layout, and collect the completions of `checks`.

        Returns the cluster's status, or None after a failure, which becomes a finding.
        """
        # `check` always names the current step, for the finding if that step fails.
        check = "loading"

        def show(activity: str) -> None:
            self._show(f"{layout}, {activity}")

        show("starting")
        num_nodes = 2 if layout == SPLIT else 1
        path = self._model.path
        options = [*self._options, *options]
        try:
            with private_cluster(self._root, path, num_nodes, options, show) as nodes:
                status = nodes[0].status()
                serving_node = next(node for node in status.nodes if node.stages)
                self._kind = serving_node.stages[0].executor  # Resolves "auto".
                requests = CheckClient(nodes, self._long_prompt_tokens)
                check = "known answers"
                self._check_known_answers(layout, requests)
                for check in checks:
                    show(check)
                    if check == KILLED:
                        # Afterwards, the stage's restart would look like a crash.
                        status = nodes[0].status()
                    self._completions[layout, check] = CHECKS[check](requests)
                self._long_prompt_tokens = requests.long_prompt_tokens
                self._record_stages(layout, status if KILLED in checks else nodes[0].status())
                return status
        except _FAILURES as error:
            if isinstance(error, DoesNotFit) and layout == SPLIT and not self._model.is_tiny:
                self._add_finding(
                    warning, f"{layout}: not checked, because it cannot be split here", str(error)
                )
            else:
                self._fail(layout, [check], error)
            return None

    def _check_known_answers(self, layout: str, requests: CheckClient) -> None:
        """Compare with known answers, since an engine that is wrong here would agree with pxd."""
        name = self._model.name
        depth = self._model.depth
        is_tiny = self._model.is_tiny
        if is_tiny:
            known = json.loads(KNOWN_LOGPROBS.read_text(encoding="utf-8"))[f"{name} {depth}"]
            error = median(
                abs(a - b) for a, b in zip(requests.score_known_prompt(), known, strict=True)
            )
            text = f"log probabilities differ by {error:.3f} from stored ones"
            if error > self._max_error:
                self._fail(layout, ["known answers"], text)
            elif layout == WHOLE:
                self._add_finding(ok, text)
        # A tiny model cannot chat if it has random weights, or was cut to fewer layers.
        can_chat = not is_tiny or (name != HYBRID and depth == DEPTHS[name][-1])
        if layout == WHOLE and can_chat:
            answer = requests.chat("What is the capital of France?")
            level_if_wrong = problem if is_tiny else warning
            level = ok if "Paris" in answer else level_if_wrong
            self._add_finding(level, f"asked for the capital of France, it says {answer[:80]!r}")

    def _record_stages(self, layout: str, status: ClusterStatus) -> None:
        """Keep a line about each stage for the report, and add findings for their problems."""
        lines = self._stage_lines[layout] = []
        for node in sorted(status.nodes, key=lambda node: [stage.start for stage in node.stages]):
            if node.problem:
                self._add_finding(warning, f"{layout}: {node.problem}")
            for stage in node.stages:
                device = node.devices[stage.device]
                layers = format_layer_range(stage.start, stage.end)
                # A fast path has a `reason` only if it is switched off.
                paths = ", ".join(path.name for path in stage.fast_paths if not path.reason)
                where = f"layers {layers} on {device.label} ({device.name})"
                lines.append(f"{where}, with {paths}" if paths else where)
                for path in stage.fast_paths:
                    if path.reason:
                        self._add_finding(
                            warning, f"{layout}: {where}, without {path.name}", path.reason
                        )
                if stage.num_restarts:
                    self._fail(layout, [f"layers {layers}"], "the engine has crashed")

    def _compare(self) -> None:
        """Have the engine alone score all completions, and add a finding for each layout."""
        if not self._completions:
            return
        engine = ENGINES[self._kind].name
        self._show(f"comparing with {engine} alone")
        try:
            comparisons = self._run_reference_engine()
        except _FAILURES as error:
            self._add_finding(
                problem, f"{engine} alone did not run, so nothing was compared: {error}"
            )
            return
        by_layout: dict[str, dict[str, list[Comparison]]] = {WHOLE: {}, SPLIT: {}}
        for (layout, check), completions in self._completions.items():
            by_layout[layout][check] = [next(comparisons) for _ in completions]
        for layout, checks in by_layout.items():
            failures = {}
            for check, group in checks.items():
                summary, has_passed = self._judge(group)
                if not has_passed:
                    failures[check] = summary
            hit_summary, is_hit_right = self._judge_hit(layout, checks)
            if not is_hit_right:
                self._fail(layout, [LONG], "the prompt cache changes the answer", hit_summary)
            if failures:
                lines = (f"{check}: {summary}" for check, summary in failures.items())
                reason = f"pxd's output differs from {engine}"
                self._fail(
                    layout, list(failures), reason, *self._stage_lines.get(layout, ()), *lines
                )
            elif checks and is_hit_right:
                self._report_passed(layout, checks, hit_summary)

    def _judge_hit(self, layout: str, checks: dict[str, list[Comparison]]) -> tuple[str, bool]:
        if len(checks.get(LONG, ())) < 2:
            return "no cache hit was checked", True
        hit, computed = self._completions[layout, LONG]
        others = (one for group in checks.values() for one in group if one is not checks[LONG][0])
        return judge_cache_hit(hit, computed, [error for one in others for error in one.errors])

    def _judge(self, comparisons: Sequence[Comparison]) -> tuple[str, bool]:
        """Return a summary of the comparisons, and whether they are within the limits."""
        errors = [median(comparison.errors) for comparison in comparisons if comparison.errors]
        gaps = [gap for comparison in comparisons for gap in comparison.gaps]
        text = (
            f"{gaps.count(0)} of {len(gaps)} tokens as on {ENGINES[self._kind].name} alone, "
            f"error {max(errors):.3f} (limit {self._max_error:g}), gap {max(gaps):.2f}"
        )
        return text, max(errors) <= self._max_error and max(gaps) <= MAX_GAP

    def _report_passed(
        self, layout: str, checks: dict[str, list[Comparison]], hit_summary: str
    ) -> None:
        text, _ = self._judge([comparison for group in checks.values() for comparison in group])
        lines = [f"passed: {', '.join(checks)}", hit_summary]
        is_slow = False
        for check, comparisons in checks.items():
            # Time the last completion. For `GREEDY`, that is the one without log probabilities.
            reference = comparisons[-1]
            ours = self._completions[layout, check][-1]
            if check == GREEDY:
                activity = "decodes"
                our_speed = tokens_per_s(ours.times)
                reference_speed = tokens_per_s(reference.times)
            elif check == LONG:
                activity = f"reads {len(ours.prompt):,} tokens at"
                our_speed = len(ours.prompt) / ours.prefill_s
                reference_speed = len(ours.prompt) / reference.times[0]
            else:
                continue
            lines.append(
                f"{activity} {format_rate(our_speed)} tokens a second; alone "
                f"{format_rate(reference_speed)}"
            )
            if our_speed < MIN_RELATIVE_SPEED * reference_speed:
                is_slow = True
        if KILLED in checks:
            [resumed] = self._completions[layout, KILLED]
            times = [resumed.prefill_s, *resumed.times]
            pause = max(later - earlier for earlier, later in pairwise(times))
            lines.append(f"resumes {format_duration(pause)} after its last stage is killed")
        self._add_finding(ok, f"{layout}: {text}", *self._stage_lines.get(layout, ()), *lines)
        if is_slow and layout == WHOLE and not self._model.is_tiny:
            self._add_finding(
                warning,
                f"it has less than {MIN_RELATIVE_SPEED:.0%} of the speed of the engine alone",
            )

    def _run_reference_engine(self) -> Iterator[Comparison]:
        """Run `engine_alone` in a subprocess. Return a comparison for each completion, in order."""
        completions = [completion for group in self._completions.values() for completion in group]
        (self._root / engine_alone.COMPLETIONS).write_bytes(msgspec.json.encode(completions))
        path = self._model.path
        if self._kind == "mlx" and read_indexed_files(path):
            path = self._root / "links"  # mlx-lm ignores an index, and reads model*.safetensors.
            write_directory(self._model.path, path)
        python, environment = resolve_worker_python(self._kind)
        arguments = (self._kind, path if path.is_dir() else resolve_gguf_path(path), self._root)
        # On a busy machine, more threads than idle cores would mostly wait for each other.
        num_cores = psutil.cpu_count(logical=False) or 1
        num_idle_cores = num_cores * (1 - psutil.cpu_percent(0.3) / 100)
        environment.setdefault("OMP_NUM_THREADS", str(max(1, round(num_idle_cores))))
        process = subprocess.run(
            [python, "-P", "-m", engine_alone.__name__, *arguments],
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            errors="replace",
            timeout=2 * TIMEOUT_S,
            check=False,
        )
        if process.returncode:
            raise CheckFailed(f"exit code {process.returncode}: {last_line(process.stderr)}")
        result = (self._root / engine_alone.COMPARISONS).read_bytes()
        return iter(msgspec.json.decode(result, type=list[Comparison]))

    def _bisect_layers(self, check: str) -> None:
        """Repeat a check that has failed with fewer layers, by bisection."""
        name = self._model.name
        depths = DEPTHS[self._model.name]

        def fails(depth: int) -> bool:
            self._show(f"finding the wrong layer: trying the first {depth}")
            model = write_tiny_model(name, depth, self._kind, self._root)
            trial = ModelCheck(
                model,
                self._kind,
                self._root,
                [],
                lambda _: None,
                tolerance_scale=BISECT_TOLERANCE_SCALE,
                long_prompt_tokens=self._long_prompt_tokens,
            )
            return not trial.passes_whole(check)

        # The full depth is known to fail, and is the result if all smaller ones pass.
        first_failing = bisect_left(depths[:-1], True, key=fails)
        end = depths[first_failing]
        start = end - depths.step
        layers = f"layer {end}" if depths.step == 1 else f"layers {format_layer_range(start, end)}"
        has_generated = bool(self._completions)  # If not, nothing points to a layer.
        if start > 0:
            self._add_finding(
                problem, f"the fault first appears in {layers}: the layers before that pass"
            )
        elif has_generated:
            self._add_finding(
                problem, f"the fault is in {layers}, or in code that all layers share"
            )
