"""Says how to point coding agents at a node, without changing their own settings.

`pxd launch` and the page show these recipes, and `scripts/check clients` runs them.
"""

import hashlib
import json
import os
import re
import shlex
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from pxd.api_types.status import ClusterStatus, ContextPrice, ModelView
from pxd.planning.model import AGENT_CONTEXT
from pxd.views.messages import with_lines
from pxd.views.shortage import format_missing_size, format_plan_command

NO_KEY = "none"
"""A placeholder for nodes that need no API key, since agents insist on having one."""
QWEN_DEFAULTS = "QWEN_CODE_SYSTEM_DEFAULTS_PATH"
QWEN_OVERRIDES = "QWEN_CODE_SYSTEM_SETTINGS_PATH"
VERSION_1 = r"^1\."
"""Matches the output of `--version`. Whatever else it says counts as a later version."""
_NO_PROXY = ("NO_PROXY", "no_proxy")
"""Programs differ in which of the two they read."""


class AgentTarget(msgspec.Struct, frozen=True, kw_only=True):
    url: str
    """The node's base URL, without `/v1`."""
    key: str
    model: str
    context: int = 0
    """In tokens; 0 if it is not known."""
    vision: bool = False
    """Claude Code and Codex send images to any model. The others drop them unless they are told."""
    arguments: tuple[str, ...] = ()
    """The user's own, which follow the recipe's."""

    @property
    def host(self) -> str:
        return urlsplit(self.url).hostname or ""

    @property
    def max_output(self) -> int:
        """The max output tokens. An agent's own default can exceed the whole context."""
        return min(32_000, self.context // 4)

    @property
    def summarize_at(self) -> int:
        """The tokens at which to summarize. The rest is for a tool's result and the summary."""
        return self.context - min(32_000, self.context // 5)


class Recipe(msgspec.Struct, frozen=True):
    """How to start an agent. API keys go in `env` only, since other users can read arguments."""

    host: str
    """The node's host, which is added to NO_PROXY."""
    env: dict[str, str]
    command: list[str]
    files: dict[str, str] = {}
    """The contents of settings files, by the environment variable that takes the file's path."""
    option_since_2: str = ""
    """An option that the agent needs from version 2 on, and that earlier versions reject."""
    env_before_2: dict[str, str] = {}
    """The values of `env` that differ for those earlier versions."""
    codex_files: dict[str, str] = {}
    """The contents of files in Codex's home, by name. It reads a profile from nowhere else."""

    def build_environment(self, shell: Mapping[str, str]) -> dict[str, str]:
        """Return the environment variables to set on top of those in `shell`."""
        user_no_proxy = dict.fromkeys(shell[name] for name in _NO_PROXY if shell.get(name))
        proxy_env = dict.fromkeys(_NO_PROXY, ",".join([*user_no_proxy, self.host]))
        if "*" in user_no_proxy:
            # Codex does not apply the wildcard to addresses, and curl knows it only by itself.
            proxies = ("http_proxy", "https_proxy", "all_proxy")
            proxy_env |= {name: "" for name in shell if name.lower() in proxies}
        return proxy_env | self.env

    def to_shell_command(self) -> str:
        """Format the recipe as one shell command, with a line for each variable and option."""
        # The shell expands this to the user's own entries, if any, with a trailing comma.
        user_no_proxy = "${NO_PROXY:+$NO_PROXY,}${no_proxy:+$no_proxy,}"
        lines = [f'{name}="{user_no_proxy}"{shlex.quote(self.host)}' for name in _NO_PROXY]
        is_older = f"{self.command[0]} --version </dev/null | grep -q '{VERSION_1}'"
        for name, value in self.env.items():
            word = shlex.quote(value)
            if older := self.env_before_2.get(name):
                choice = f"printf %s {shlex.quote(older)} ||\n  printf %s {word}"
                word = f"$({is_older} &&\n  {choice})"
            lines.append(f"{name}={word}")
        # Write each settings file to a temporary path, and put that path in the variable.
        lines += [
            f'{name}="$(f=$(mktemp) && printf %s {shlex.quote(text)} >"$f" && echo "$f")"'
            for name, text in self.files.items()
        ]
        lines.append(shlex.quote(self.command[0]))
        if self.option_since_2:
            lines[-1] += f" $({is_older} || echo {self.option_since_2})"
        for argument in self.command[1:]:
            if argument.startswith("-"):
                lines.append(" ")
            lines[-1] += f" {shlex.quote(argument)}"
        home = '"${CODEX_HOME:-$HOME/.codex}"'
        writes = [
            f"mkdir -p {home} && printf %s {shlex.quote(text)} >{home}/{name} &&\n"
            for name, text in self.codex_files.items()
        ]
        return "".join(writes) + " \\\n".join(lines)


class Agent(msgspec.Struct, frozen=True):
    title: str
    install: str
    recipe: Callable[[AgentTarget], Recipe]


def _claude_recipe(target: AgentTarget) -> Recipe:
    tiers = ("FABLE", "OPUS", "SONNET", "HAIKU")
    clouds = ("BEDROCK", "MANTLE", "VERTEX", "FOUNDRY", "ANTHROPIC_AWS", "ANTHROPIC_GOOGLE_CLOUD")
    env = {
        "ANTHROPIC_BASE_URL": target.url,
        # Each of these would win over that address.
        **{f"CLAUDE_CODE_USE_{provider}": "" for provider in (*clouds, "GATEWAY")},
        "ANTHROPIC_UNIX_SOCKET": "",
        "ANTHROPIC_AUTH_TOKEN": target.key,
        # The user's key for Anthropic must not go to the node.
        "ANTHROPIC_API_KEY": "",
        **{f"ANTHROPIC_DEFAULT_{tier}_MODEL": target.model for tier in tiers},
        "CLAUDE_CODE_SUBAGENT_MODEL": target.model,
        # Else a provider in its settings.json would win over these variables.
        "CLAUDE_CODE_PROVIDER_MANAGED_BY_HOST": "1",
        # This line at the start of the prompt changes, which defeats the prefix cache.
        "CLAUDE_CODE_ATTRIBUTION_HEADER": "0",
        # Only Anthropic's servers have the checks of auto mode.
        "CLAUDE_CODE_AUTO_MODE_SERVER": "0",
        "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
    }
    if target.context:
        # It summarizes this far below the context that it is told.
        reserve = min(target.max_output, 20_000) + 13_000
        env["CLAUDE_CODE_MAX_CONTEXT_TOKENS"] = str(target.summarize_at + reserve)
        env["CLAUDE_CODE_MAX_OUTPUT_TOKENS"] = str(target.max_output)
    mode = _avoid_claude_auto_mode(target.arguments)
    return Recipe(target.host, env, ["claude", "--model", target.model, *mode])


def _avoid_claude_auto_mode(arguments: Sequence[str]) -> list[str]:
    """Return the options with which Claude Code asks the user, unless `arguments` choose a mode.

    Auto mode asks the model about each command, with a prompt of 31,000 tokens that times out.
    """
    words = (part for word in arguments for part in re.split(r"\A(--[\w-]+)=", word) if part)
    options = dict(pairwise(words))
    if "--permission-mode" in options:
        return []
    if (settings := options.get("--settings")) is None:
        # Unlike --permission-mode, this keeps another mode in the user's settings.json.
        return ["--settings", json.dumps({"disableAutoMode": "disable"})]
    # Only the last --settings counts. It is JSON, or a file that Claude Code complains of itself.
    if '"defaultMode"' in (_read_if_readable(settings) or settings):
        return []
    # The option wins over these files, so it repeats a stricter mode of theirs.
    home = os.environ.get("CLAUDE_CONFIG_DIR") or os.path.expanduser("~/.claude")
    paths = (".claude/settings.local.json", ".claude/settings.json", f"{home}/settings.json")
    saved = re.search(r'"defaultMode"\s*:\s*"(\w+)"', "".join(map(_read_if_readable, paths)))
    mode = saved[1] if saved and saved[1] in ("plan", "dontAsk") else "default"
    return ["--permission-mode", mode]


def _read_if_readable(path: str) -> str:
    is_readable = os.path.isfile(path) and os.access(path, os.R_OK)
    return Path(path).read_text(errors="replace") if is_readable else ""


def _codex_recipe(target: AgentTarget) -> Recipe:
    limits = {
        "model_context_window": target.context,
        "model_auto_compact_token_limit": target.summarize_at,
    }
    settings = {
        "model": target.model,
        "model_provider": "pxd",
        **(limits if target.context else {}),
        "model_providers.pxd.name": "pxd",
        "model_providers.pxd.base_url": f"{target.url}/v1",
        "model_providers.pxd.env_key": "PXD_API_KEY",
        "model_providers.pxd.wire_api": "responses",
    }
    # For these types, TOML writes values as JSON does.
    lines = (
        f"{name} = {json.dumps(value, ensure_ascii=False)}\n" for name, value in settings.items()
    )
    profile = "".join(lines)
    # The name is a hash of the text, because agents with other settings may be running.
    name = f"pxd-{hashlib.sha256(profile.encode()).hexdigest()[:12]}"
    # Unlike a profile, --model also wins over a project's own settings.
    has_model = any(re.match(r"-m|--model(=|$)", argument) for argument in target.arguments)
    command = ["codex", "--profile", name, *(() if has_model else ("--model", target.model))]
    files = {f"{name}.config.toml": profile}
    return Recipe(target.host, {"PXD_API_KEY": target.key}, command, codex_files=files)


def _opencode_recipe(target: AgentTarget) -> Recipe:
    limit = {"context": target.context, "output": target.max_output}
    entry: dict[str, object] = {"limit": limit} if target.context else {}
    if target.vision:
        entry |= {
            "attachment": True,
            "modalities": {"input": ["text", "image"], "output": ["text"]},
        }
    provider = {
        "npm": "@ai-sdk/openai-compatible",
        "options": {"baseURL": f"{target.url}/v1", "apiKey": "{env:PXD_API_KEY}"},
        "models": {target.model: entry},
    }
    model = f"pxd/{target.model}"
    settings: dict[str, object] = {
        "model": model,
        "small_model": model,
        "provider": {"pxd": provider},
    }
    # The user's settings may give an agent another provider, or upload every session.
    settings |= {"enabled_providers": ["pxd"], "share": "disabled"}
    agents = ("build", "plan", "general", "explore", "title", "summary", "compaction")
    settings["agent"] = {name: {"model": model} for name in agents}
    older = {"OPENCODE_CONFIG_CONTENT": json.dumps(settings)}
    # In version 2, the user's own `enabled_providers` wins over ours, but not over these.
    effects = {"*": "deny", "pxd": "allow", "mcp_*": "allow"}
    settings["policies"] = [
        {"action": "integration.use", "resource": resource, "effect": effect}
        for resource, effect in effects.items()
    ]
    env = {"PXD_API_KEY": target.key, "OPENCODE_CONFIG_CONTENT": json.dumps(settings)}
    # Its background service would ignore these settings, and use the user's own provider.
    return Recipe(target.host, env, ["opencode"], option_since_2="--standalone", env_before_2=older)


def _qwen_recipe(target: AgentTarget) -> Recipe:
    options = ["--auth-type", "openai", "--openai-base-url", f"{target.url}/v1"]
    generation: dict[str, object] = {"modalities": {"image": True}} if target.vision else {}
    model = {"generationConfig": generation}
    if target.context:
        # After a summary it reads five files again, which would fill a context of 64k at once.
        model["chatCompression"] = {"maxRecentFilesToRetain": min(5, target.context // 50_000)}
        # It summarizes 33,000 tokens below the context that it is told, or at 85 % of it.
        generation["contextWindowSize"] = target.summarize_at + 33_000
    # Its auto mode gives the model 10 s to judge a command. The user's settings win over these.
    settings = {"model": model, "tools": {"approvalMode": "default"}}
    # These win over the user's, whose providers would get the conversation in spite of `options`.
    overrides: dict[str, object] = {"modelProviders": None, "modelFallbacks": ""}
    overrides |= {f"{task}Model": "" for task in ("fast", "advisor", "vision", "compaction")}
    files = {QWEN_DEFAULTS: json.dumps(settings), QWEN_OVERRIDES: json.dumps(overrides)}
    # Some releases ignore NO_PROXY. They take a space for no proxy, and an empty text for unset.
    command = ["qwen", *options, "--model", target.model, "--proxy", " "]
    # By default, Qwen Code gives up on a completion after 15 minutes.
    env = {"OPENAI_API_KEY": target.key, "QWEN_STREAM_MAX_LIFETIME_MS": "0"}
    return Recipe(target.host, env, command, files)


def _aider_recipe(target: AgentTarget) -> Recipe:
    # Options win over its .env files, which win over the shell.
    options = ["--set-env", f"OPENAI_BASE_URL={target.url}/v1"]
    options += ["--set-env", "USE_LITELLM_PROXY=False", "--openai-api-base", f"{target.url}/v1"]
    for option in ("--model", "--weak-model", "--editor-model"):
        options += [option, f"openai/{target.model}"]
    options += ["--no-show-model-warnings"]
    # This replaces the user's own entry for the model, which would have its context.
    entry = {"supports_vision": target.vision, "litellm_provider": "openai", "mode": "chat"}
    env = {"AIDER_OPENAI_API_KEY": target.key}
    if target.context:
        entry["max_input_tokens"] = target.context
        # This counts only the messages. The files in the chat need the rest.
        env["AIDER_MAX_CHAT_HISTORY_TOKENS"] = str(target.summarize_at // 2)
    metadata = json.dumps({f"openai/{target.model}": entry}, ensure_ascii=False)
    files = {"AIDER_MODEL_METADATA_FILE": metadata} if target.context or target.vision else {}
    return Recipe(target.host, env, ["aider", *options], files)


AGENTS = {
    "claude": Agent("Claude Code", "npm install -g @anthropic-ai/claude-code", _claude_recipe),
    "codex": Agent("Codex", "npm install -g @openai/codex", _codex_recipe),
    "opencode": Agent("opencode", "npm install -g @opencode/cli", _opencode_recipe),
    "qwen": Agent("Qwen Code", "npm install -g @qwen-code/qwen-code", _qwen_recipe),
    "aider": Agent("aider", "uv tool install --python 3.12 aider-chat", _aider_recipe),
}
"""The supported agents, by the name of their command."""


def list_agent_models(status: ClusterStatus, usable: Collection[str]) -> list[ModelView]:
    """Return the `usable` names that can chat and have a pipeline, the default one first."""
    candidates = [
        msgspec.structs.replace(model, name=name)
        for model in status.models
        for name in (model.name, *status.variants_of(model.name))
        if name in usable and model.context and "completion" in model.capabilities
    ]
    return sorted(
        candidates, key=lambda model: (model.name != status.default_name, model.on_demand)
    )


def format_context_warning(agent_title: str, model: ModelView) -> str:
    """Warn that the context is too short for the agent, with a remedy; empty if it suffices."""
    if model.context >= AGENT_CONTEXT:
        return ""
    problem = (
        f"{model.name} has a context of {model.context:,} tokens, but {agent_title} needs "
        f"{AGENT_CONTEXT:,} to work well"
    )
    return with_lines(problem, *_suggest_longer_context(model))


def _suggest_longer_context(model: ModelView) -> list[str]:
    """List the ways to an agent's context. `pxd set --context` is named only if it would work."""
    remedies = []
    action = "Raise the context"
    supported = max(model.native_context, model.max_context, model.context)
    if supported < AGENT_CONTEXT:
        remedies.append(f"Find a model that supports more than {supported:,} tokens: `pxd search`")
        if not model.can_extend_context:
            return remedies
        action = "Or extend the context with RoPE scaling"
    command = f"pxd set {shlex.quote(model.name)}"
    price = model.agent_context_price or ContextPrice()
    if price.missing_bytes:
        missing = format_missing_size(price.missing_bytes)
        plan = format_plan_command(model.name, AGENT_CONTEXT)
        remedies.append(f"That context needs {missing} more memory. See why: {plan}")
    else:
        remedies.append(f"{action}: `{command} --context {AGENT_CONTEXT // 1024}k`")
        if not price.costs_speed:
            return remedies
        remedies.append(
            f"With that `--context`, responses take about {price.token_slowdown:.1f} times as "
            f"long, and prompts {price.prompt_slowdown:.1f} times"
        )
    if model.options.kv_bits != 8:
        remedies.append("If the engine supports `--kv-bits 8`, that setting halves the KV cache")
    if model.vision_memory:
        remedies.append(f"Turn off image support to free memory: `{command} --no-vision`")
    return remedies
