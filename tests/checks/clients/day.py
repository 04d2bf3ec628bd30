"""An agent's day: it reads files until it has summarized twice, and then runs a command."""

import json
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.checks.clients.scripted_completions import call_tool

CONTEXT = 65_536
MIN_SUMMARY_SHARE = 0.7
NUM_SUMMARIES = 2
NUM_FILES = 30
TASK = "Read the parts of this project."
COMMAND = """python3 -c 'open("ran", "w")'"""
RULES = "AGENTS.md"
NOTES = "notes.txt"
_RULE = "keep each module small, and test it before you go on."
_ASKS_FOR_SUMMARY = re.compile(
    "create a detailed summary of"  # Claude Code
    "|CONTEXT CHECKPOINT COMPACTION"  # Codex
    "|You are a context summarization|anchored summary|only the structured summary"  # opencode
    "|produce the <state_snapshot>"  # Qwen Code
    "|summarize this partial conversation"  # aider
)
_SUMMARY = f"<summary><state_snapshot>\n## Objective\n- {TASK}\n</state_snapshot></summary>"


class Request(NamedTuple):
    kind: str
    """`read`, `summary`, `command`, `end`, or `other`, such as for a title."""
    prompt_tokens: int
    cached_tokens: int


def source_file(number: int) -> str:
    """Return about 5,000 tokens."""
    return "".join(f"total = add(part{number}, {line})\n" for line in range(400))


class Day:
    """The state of the script, which the check and the daemons share through `directory`."""

    def __init__(self, directory: Path) -> None:
        self._project = directory / "project"
        self._log = directory / "requests"

    @contextmanager
    def played_in(self, project: Path) -> Iterator[None]:
        """Write a project whose rules take 12,000 tokens, and follow this script meanwhile."""
        (project / RULES).write_text("".join(f"Rule {rule}: {_RULE}\n" for rule in range(640)))
        for number in range(NUM_FILES):
            (project / f"part{number}.py").write_text(source_file(number))
        self._log.write_text("")
        self._project.symlink_to(project)
        try:
            yield
        finally:
            self._project.unlink()

    @property
    def is_on(self) -> bool:
        return self._project.exists()

    def record(self, request: Request) -> None:
        with self._log.open("a") as log:
            log.write(json.dumps(request) + "\n")

    def requests(self) -> list[Request]:
        return [Request(*json.loads(line)) for line in self._log.read_text().splitlines()]

    def answer(self, prompt: str) -> tuple[str, str]:
        """Return the kind of a request, and its completion."""
        kinds = [request.kind for request in self.requests()]
        if _ASKS_FOR_SUMMARY.search(prompt):
            return "summary", _SUMMARY
        if _RULE not in prompt:
            return "other", "A title"
        if "command" in kinds or kinds.count("read") >= NUM_FILES:
            return "end", "All done."
        if kinds.count("summary") >= NUM_SUMMARIES:
            calls = [{"cmd": COMMAND}, {"command": COMMAND}]
            return "command", call_tool(prompt, calls) or "All done."
        path = self._project.resolve() / f"part{kinds.count('read')}.py"
        reads = [{key: str(path), "limit": "400"} for key in ("file_path", "filePath", "path")]
        # aider has no tools, and summarizes only after an edit.
        edit = f"{NOTES}\n```\n{path.name}\n```"
        return "read", call_tool(prompt, [*reads, {"cmd": f"cat {path}"}]) or edit


def judge(requests: Sequence[Request]) -> tuple[str, str]:
    """Return a day's figures, and "ok" or what is wrong with it."""
    summarized_at = []
    conversation = 0
    for request in requests:
        if request.kind != "other":
            conversation = max(conversation, request.prompt_tokens)
        if request.kind == "summary":
            summarized_at.append(conversation / CONTEXT)
            conversation = 0
    if len(summarized_at) < NUM_SUMMARIES:
        return "a day", f"{len(summarized_at)} summaries in {len(requests)} requests"
    prompts = [request.prompt_tokens for request in requests]
    cached = sum(request.cached_tokens for request in requests) / sum(prompts)
    shares = ", ".join(f"{share:.0%}" for share in summarized_at)
    figures = f"a day: longest prompt {max(prompts):,}; summaries at {shares}; {cached:.0%} cached"
    if all(request.kind != "command" for request in requests):
        return figures, "it stops after a summary"
    return figures, "ok" if min(summarized_at) >= MIN_SUMMARY_SHARE else "it summarizes too early"
