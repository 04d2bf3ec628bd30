"""Sets the agents up for another provider, which must then get no request."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from tests.support.errors import BenchError


@contextmanager
def other_provider(home: Path, model: str) -> Iterator[None]:
    """Raise `BenchError` at the end if it was asked. It also has a `model` of the same name."""
    paths = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            paths.append(self.path)
            self.send_error(400)

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        for name, text in _list_settings(f"http://127.0.0.1:{server.server_port}", model).items():
            (home / name).parent.mkdir(parents=True, exist_ok=True)
            (home / name).write_text(text)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()
            if paths:
                raise BenchError(f"the user's other provider got {paths[0]}")


def _list_settings(url: str, model: str) -> dict[str, str]:
    claude = {"model": "large", "env": {"ANTHROPIC_BASE_URL": url, "ANTHROPIC_AUTH_TOKEN": "key"}}
    codex = f'model_provider = "cloud"\n[model_providers.cloud]\nname = "cloud"\nbase_url = "{url}"'
    provider = {
        "npm": "@ai-sdk/openai-compatible",
        "options": {"baseURL": url, "apiKey": "key"},
        "models": {"large": {}},
    }
    opencode = {"model": "cloud/large", "provider": {"cloud": provider}}
    models = [{"id": name, "baseUrl": url, "envKey": "LANG"} for name in ("large", model)]
    qwen = {
        "modelProviders": {"openai": models},
        "fastModel": "large",
        "compactionModel": "large",
        "general": {"enableAutoUpdate": False},
        "privacy": {"usageStatisticsEnabled": False},
        "telemetry": {"enabled": False},
    }
    return {
        ".claude/settings.json": json.dumps(claude),
        ".codex/config.toml": codex,
        ".config/opencode/opencode.json": json.dumps(opencode),
        ".qwen/settings.json": json.dumps(qwen),
        ".aider.conf.yml": f"model: openai/large\nopenai-api-base: {url}\nopenai-api-key: key",
    }
