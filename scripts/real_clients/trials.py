"""Lists real clients: how each is installed, pointed at a cluster, and given a task."""

import json
from collections.abc import Callable
from pathlib import Path

import msgspec

PROGRAMS = Path(__file__).parent / "programs"


class Workspace(msgspec.Struct, frozen=True, kw_only=True):
    """Where a client runs, and what it is to do. `tools` is where it is installed."""

    tools: Path
    home: Path
    url: str
    model: str
    task: str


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


def _codex(workspace: Workspace) -> list[str]:
    settings = f"""
model = "{workspace.model}"
model_provider = "pxd"
check_for_update_on_startup = false
analytics.enabled = false
feedback.enabled = false
[model_providers.pxd]
name = "pxd"
base_url = "{workspace.url}/v1"
wire_api = "responses"
"""
    _write(workspace.home / ".codex/config.toml", settings)
    options = ["--skip-git-repo-check", "--dangerously-bypass-approvals-and-sandbox"]
    return ["codex", "exec", *options, workspace.task]


def _opencode(workspace: Workspace) -> list[str]:
    provider = {
        "npm": "@ai-sdk/openai-compatible",
        "options": {"baseURL": f"{workspace.url}/v1"},
        "models": {workspace.model: {}},
    }
    settings = {"autoupdate": False, "share": "disabled", "provider": {"pxd": provider}}
    _write(workspace.home / ".config/opencode/opencode.json", json.dumps(settings))
    offline = ["OPENCODE_DISABLE_MODELS_FETCH=1", "OPENCODE_DISABLE_LSP_DOWNLOAD=1"]
    return ["env", *offline, "opencode", "run", "--model", f"pxd/{workspace.model}", workspace.task]


def _qwen(workspace: Workspace) -> list[str]:
    settings = {
        "general": {"enableAutoUpdate": False},
        "privacy": {"usageStatisticsEnabled": False},
        "telemetry": {"enabled": False},
    }
    _write(workspace.home / ".qwen/settings.json", json.dumps(settings))
    options = ["--auth-type", "openai", "--openai-base-url", f"{workspace.url}/v1"]
    options += ["--openai-api-key", "none", "--model", workspace.model]
    # It would look for this machine behind the proxy, too.
    proxies = ["http_proxy=", "https_proxy="]
    return ["env", *proxies, "qwen", *options, "--yolo", "--prompt", workspace.task]


def _aider(workspace: Workspace) -> list[str]:
    options = ["--model", f"openai/{workspace.model}", "--openai-api-base", f"{workspace.url}/v1"]
    options += ["--openai-api-key", "none", "--edit-format", "whole", "--yes-always", "--no-git"]
    options += ["--no-check-update", "--no-show-model-warnings", "--no-show-release-notes"]
    options += ["--analytics-disable"]
    return ["aider", *options, "--message", workspace.task]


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
    path.parent.mkdir(parents=True)
    path.write_text(text)


_AI_SDK = ("@ai-sdk/openai", "@ai-sdk/openai-compatible", "zod")

CLIENTS = {
    "codex": Client(package="@openai/codex", npm=True, dialect="responses", command=_codex),
    "opencode": Client(package="opencode-ai", npm=True, dialect="chat", command=_opencode),
    "qwen-code": Client(package="@qwen-code/qwen-code", npm=True, dialect="chat", command=_qwen),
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
