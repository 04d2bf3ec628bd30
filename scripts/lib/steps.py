"""Plays scenarios with the padded-batch policy, step by step; see scripts/steps --help."""

import json
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Annotated

import msgspec
import typer

app = typer.Typer(add_completion=False)

Positive = Annotated[int, msgspec.Meta(ge=1)]


class Scenario(msgspec.Struct, frozen=True, kw_only=True):
    """Requests by index: prompt length, max_tokens, and the step in which each arrives."""

    name: str
    max_num_seqs: Positive
    max_model_len: Positive
    prompts_lengths: list[Positive]
    seqs_max_tokens: list[Positive]
    steps_add_reqs: list[Annotated[int, msgspec.Meta(ge=0)]]
    block_size: Positive = 64
    available_blocks: Positive | None = None
    max_batch_tkv_limit: Positive | None = None


class Scenarios(msgspec.Struct, frozen=True):
    scenarios: list[Scenario]


class Line(msgspec.Struct, frozen=True, kw_only=True):
    """One step. Requests are named by their index; the newest comes first, but for `waiting`."""

    scenario: str
    step: int
    tkv: int
    waiting: list[str]
    running: list[str]
    request_outputs: list[str]
    finished_requests: list[str]
    n_reserved_blocks: int
    n_used_blocks: int


class Request:
    """A request of the batch, padded on the left so that all end at the same position.

    `left` are its positions of padding; `last` is where the batch will be when its last token is
    sampled.
    """

    def __init__(self, number: int, prompt: int, tokens: int) -> None:
        self.number, self.prompt, self.tokens = number, prompt, tokens
        self.generated = self.left = self.last = 0

    def align(self, tkv: int) -> None:
        """Let the prompt end at position `tkv`."""
        self.left, self.last = tkv - self.prompt, tkv + self.tokens - 1


class PaddedBatch:
    """All running requests share one position, `tkv`, as static accelerators want it.

    After vllm-spyre's continuous batching: a step is one prefill or one decode of all. KV is
    counted in blocks, and what is wholly padding costs nothing. A request is admitted only if its
    last token will fit. `waiting` and `running` are in order of arrival.
    """

    def __init__(self, scenario: Scenario) -> None:
        self._limits = scenario
        self.tkv = 0
        self.waiting: list[Request] = []
        self.running: list[Request] = []
        self._seats: list[Request] = []

    @property
    def reserved(self) -> int:
        return sum(self._blocks(each.left, each.last) for each in self._seats)

    @property
    def used(self) -> int:
        return sum(self._blocks(each.left, self.tkv) for each in self._seats)

    def add(self, request: Request) -> str:
        """Queue a request. Returns why it can never run; empty if it may."""
        request.align(request.prompt)
        if not (flaw := self._flaw(request)):
            self.waiting.append(request)
        return flaw

    def step(self) -> tuple[list[Request], list[tuple[Request, str]]]:
        """Who got a token, the newest first, and who had to be refused after waiting, and why."""
        self._seats = list(self.running)
        if self.running:
            # The batch moves left by the blocks that are padding for all.
            padded = min(each.left for each in self.running) // self._limits.block_size
            self._shift(-padded * self._limits.block_size)
        else:
            self.tkv = 0
        joining, refused = self._admit()
        if joining is not None:
            scheduled = [joining]
        else:
            scheduled = self.running[::-1]
            self.tkv += bool(scheduled)
        for request in scheduled:
            request.generated += 1
        self.running = [each for each in self.running if each.generated < each.tokens]
        return scheduled, refused

    def _admit(self) -> tuple[Request | None, list[tuple[Request, str]]]:
        refused = []
        while self.waiting and len(self.running) < self._limits.max_num_seqs:
            request = self.waiting[0]
            tkv = self.tkv if self.running else self._rounded(request.prompt)
            shift = self._rounded(max(0, request.prompt - tkv))
            request.align(tkv + shift)
            if self._fits(request, shift):
                self.tkv = tkv
                self._shift(shift)
                self.waiting.pop(0)
                self.running.append(request)
                self._seats.append(request)
                return request, refused
            flaw = "" if self.running else self._flaw(request)
            if not flaw:
                break
            self.waiting.pop(0)
            refused.append((request, f"it does not fit into an empty batch: {flaw}"))
        return None, refused

    def _flaw(self, request: Request) -> str:
        limits, blocks = self._limits, self._blocks(request.left, request.last)
        if request.last > limits.max_model_len:
            return f"prompt and output reach position {request.last} of {limits.max_model_len}"
        if limits.available_blocks is not None and blocks > limits.available_blocks:
            return f"prompt and output take {blocks} of {limits.available_blocks} blocks"
        if limits.max_batch_tkv_limit is not None and request.last > limits.max_batch_tkv_limit:
            return f"its volume of {request.last} is beyond {limits.max_batch_tkv_limit}"
        return ""

    def _fits(self, request: Request, shift: int) -> bool:
        limits = self._limits
        # All move together, so nobody's number of blocks changes.
        lasts = sorted([request.last, *(each.last + shift for each in self._seats)])
        blocks = self.reserved + self._blocks(request.left, request.last)
        # The batch shrinks when its shorter members end.
        volume = max((len(lasts) - index) * last for index, last in enumerate(lasts))
        return (
            lasts[-1] <= limits.max_model_len
            and (limits.available_blocks is None or blocks <= limits.available_blocks)
            and (limits.max_batch_tkv_limit is None or volume <= limits.max_batch_tkv_limit)
        )

    def _shift(self, positions: int) -> None:
        self.tkv += positions
        for each in self._seats:
            each.left += positions
            each.last += positions

    def _blocks(self, left: int, end: int) -> int:
        return -(-end // self._limits.block_size) - left // self._limits.block_size

    def _rounded(self, positions: int) -> int:
        return -(-positions // self._limits.block_size) * self._limits.block_size


def play(scenario: Scenario) -> Iterator[Line]:
    """All steps, up to the one that clears the batch after the last request."""
    batch = PaddedBatch(scenario)
    arrivals: dict[int, list[int]] = defaultdict(list)
    for number, step in enumerate(scenario.steps_add_reqs):
        arrivals[step].append(number)
    step = 0
    while True:
        scheduled, refused = batch.step()
        for number in arrivals.pop(step, ()):
            request = Request(
                number, scenario.prompts_lengths[number], scenario.seqs_max_tokens[number]
            )
            if flaw := batch.add(request):
                refused.append((request, flaw))
        for request, reason in refused:
            text = f"{scenario.name}: request {request.number} is refused: {reason}"
            print(text, file=sys.stderr)
        yield Line(
            scenario=scenario.name,
            step=step,
            tkv=batch.tkv,
            waiting=_names(batch.waiting),
            running=_names(reversed(batch.running)),
            request_outputs=_names(scheduled),
            finished_requests=_names(each for each in scheduled if each.generated == each.tokens),
            n_reserved_blocks=batch.reserved,
            n_used_blocks=batch.used,
        )
        if not arrivals and not batch.waiting and not batch.running and batch.tkv == 0:
            return
        step += 1


def _names(requests: Iterable[Request]) -> list[str]:
    return [str(request.number) for request in requests]


def read(path: Path) -> Scenarios:
    """Raises `typer.BadParameter` with what is wrong."""
    try:
        found = msgspec.json.decode(path.read_bytes(), type=Scenarios)
    except (OSError, msgspec.DecodeError, UnicodeDecodeError) as error:
        raise typer.BadParameter(f"{path}: {error}") from error
    for scenario in found.scenarios:
        counts = {
            len(scenario.prompts_lengths),
            len(scenario.seqs_max_tokens),
            len(scenario.steps_add_reqs),
        }
        if len(counts) != 1:
            raise typer.BadParameter(
                f"{path}: {scenario.name} has lists of unlike length; prompts_lengths, "
                "seqs_max_tokens and steps_add_reqs have one entry for each request"
            )
    return found


@app.command()
def main(
    file: Annotated[Path, typer.Argument(help="Scenarios, as in scheduler_steps.json.")],
) -> None:
    """Run every scenario of FILE with the padded-batch policy.

    Prints one JSON line for each step. A request that can never fit is refused, on stderr, and the
    others go on. Exit code 2: FILE cannot be used.

    Example: scripts/steps tests/scheduler/data/scheduler_steps.json | grep '"step":12,'
    """
    for scenario in read(file).scenarios:
        for line in play(scenario):
            print(json.dumps(msgspec.to_builtins(line), separators=(",", ":")))


if __name__ == "__main__":
    app()
