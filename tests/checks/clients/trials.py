"""Lists real clients: how each is installed, pointed at a cluster, and given a task."""

import json
import sys
from collections.abc import Callable
from pathlib import Path

import msgspec

from tests.checks.clients import day

PROGRAMS = Path(__file__).parent / "programs"


class Workspace(msgspec.Struct, frozen=True, kw_only=True):
    """Where a client runs, and what it is to do. `tools` is where it is installed."""

    tools: Path
    home: Path
    url: str
    keyed_node: Path
    """The data directory of a node that asks for keys; that at `url` does not."""
    model: str
    task: str

    @property
    def project(self) -> Path:
        return self.home.with_name("work")

    @property
    def is_day(self) -> bool:
        """For a day, an agent is in its default mode. Otherwise, it may write without asking."""
        return self.task == day.TASK


class Client(msgspec.Struct, frozen=True, kw_only=True):
    """`command` may write settings into the client's home.

    `package` comes from npm or PyPI, together with `more`. `fills` says that the client is to print
    an object that fits a schema; the others are to create a file.
    """

    package: str
    command: Callable[[Workspace], list[str]]
    dialect: str
    npm: bool = False
    more: tuple[str, ...] = ()
    fills: bool = False


def _launch(workspace: Workspace, agent: str, *arguments: str) -> list[str]:
    """Only `pxd launch` points an agent at the cluster. The rest makes it work unattended."""
    launch = ["launch", agent, "--data-dir", str(workspace.keyed_node)]
    return [sys.executable, "-m", "pxd", *launch, "--", *arguments, workspace.task]


def _claude(workspace: Workspace) -> list[str]:
    if not workspace.is_day:
        return _launch(workspace, "claude", "--permission-mode", "acceptEdits", "--print")
    (workspace.project / day.RULES).rename(workspace.project / "CLAUDE.md")
    projects = {str(workspace.project): {"hasTrustDialogAccepted": True}}
    settings = {"hasCompletedOnboarding": True, "projects": projects}
    _write(workspace.home / ".claude.json", json.dumps(settings))
    # With --print, it would start in another mode than people get.
    terminal = [sys.executable, str(PROGRAMS / "until_asked.py")]
    return [*terminal, *_launch(workspace, "claude")]


def _codex(workspace: Workspace) -> list[str]:
    options = ["-c", "check_for_update_on_startup=false", "-c", "analytics.enabled=false"]
    options += ["--skip-git-repo-check"]
    if not workspace.is_day:
        options += ["--dangerously-bypass-approvals-and-sandbox"]
    return _launch(workspace, "codex", "exec", *options)


def _opencode(workspace: Workspace) -> list[str]:
    offline = ["AUTOUPDATE", "MODELS_FETCH", "LSP_DOWNLOAD"]
    variables = [f"OPENCODE_DISABLE_{each}=1" for each in offline]
    return ["env", *variables, *_launch(workspace, "opencode", "run")]


def _opencode_beside_service(workspace: Workspace) -> list[str]:
    """Any earlier session leaves that service running."""
    script = 'trap "opencode service stop" EXIT; opencode service start && "$@"'
    return ["sh", "-c", script, "sh", *_opencode(workspace)]


def _qwen(workspace: Workspace) -> list[str]:
    # It would look for this machine behind the proxy, too.
    proxies = ["http_proxy=", "https_proxy="]
    mode = [] if workspace.is_day else ["--yolo"]
    return ["env", *proxies, *_launch(workspace, "qwen", *mode, "--prompt")]


def _aider(workspace: Workspace) -> list[str]:
    options = ["--no-git", "--analytics-disable"]
    options += ["--no-check-update", "--no-show-release-notes"]
    if not workspace.is_day:
        return _launch(workspace, "aider", *options, "--yes-always", "--message")
    # It has no tools, so its user adds some files to the chat, and pastes the others.
    pasted = [day.source_file(number).replace("\n", "; ") for number in range(2, 10)]
    # aider 0.86.2 throws its own summaries away, so the user does as the guide says.
    typed = [*pasted, "/clear"] * day.NUM_SUMMARIES
    _write(workspace.home / "typed", "\n".join([*typed, day.TASK, "/exit\n"]))
    options += ["--no-fancy-input", "--read", day.RULES, day.NOTES, "part0.py", "part1.py"]
    *launch, _task = _launch(workspace, "aider", *options)
    return ["sh", "-c", 'exec "$@" <"$HOME/typed"', "sh", *launch]


def _llm(workspace: Workspace) -> list[str]:
    model = {"model_id": "pxd", "model_name": workspace.model, "api_base": f"{workspace.url}/v1"}
    # JSON is YAML, too.
    settings = json.dumps([model | {"supports_schema": True}])
    _write(workspace.home / ".config/io.datasette.llm/extra-openai-models.yaml", settings)
    return ["llm", "--model", "pxd", "--key", "none", "--schema", "name, age int", workspace.task]


def _ai_sdk(provider: str) -> Callable[[Workspace], list[str]]:
    def command(workspace: Workspace) -> list[str]:
        # Node.js looks for packages beside the program.
        program = workspace.tools / "ask_ai_sdk.mjs"
        program.write_text((PROGRAMS / program.name).read_text())
        return ["node", str(program), provider, workspace.url, workspace.model, workspace.task]

    return command


def _python(program: str) -> Callable[[Workspace], list[str]]:
    return lambda workspace: [
        "python",
        str(PROGRAMS / program),
        workspace.url,
        workspace.model,
        workspace.task,
    ]


def _write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


_AI_SDK = ("@ai-sdk/openai", "@ai-sdk/openai-compatible", "zod")

CLIENTS = {
    "claude": Client(
        package="@anthropic-ai/claude-code", npm=True, dialect="messages", command=_claude
    ),
    "codex": Client(package="@openai/codex", npm=True, dialect="responses", command=_codex),
    "opencode": Client(
        package="@opencode/cli", npm=True, dialect="chat", command=_opencode_beside_service
    ),
    "opencode-1": Client(package="opencode-ai", npm=True, dialect="chat", command=_opencode),
    "qwen": Client(package="@qwen-code/qwen-code", npm=True, dialect="chat", command=_qwen),
    "aider": Client(package="aider-chat", dialect="chat", command=_aider),
    "ai-sdk": Client(
        package="ai", more=_AI_SDK, npm=True, dialect="chat", command=_ai_sdk(_AI_SDK[1])
    ),
    "ai-sdk-openai": Client(
        package="ai", more=_AI_SDK, npm=True, dialect="responses", command=_ai_sdk(_AI_SDK[0])
    ),
    "anthropic": Client(
        package="anthropic", dialect="messages", command=_python("ask_anthropic.py")
    ),
    "llm": Client(package="llm", dialect="chat", fills=True, command=_llm),
    "openai": Client(
        package="openai", dialect="chat", fills=True, command=_python("ask_openai.py")
    ),
    "ollama": Client(
        package="ollama", dialect="ollama", fills=True, command=_python("ask_ollama.py")
    ),
    "pydantic-ai": Client(
        package="pydantic-ai-slim",
        more=("pydantic-ai-slim[openai]",),
        dialect="chat",
        fills=True,
        command=_python("ask_pydantic_ai.py"),
    ),
}
