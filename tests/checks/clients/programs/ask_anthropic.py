"""Has the anthropic package call a tool that writes a file."""

import sys
from pathlib import Path

from anthropic import Anthropic, beta_tool


@beta_tool
def write_file(path: str, content: str) -> str:
    """Write a file."""
    Path(path).write_text(content)
    return "written"


url, model, task = sys.argv[1:]
runner = Anthropic(base_url=url, api_key="none").beta.messages.tool_runner(
    model=model,
    max_tokens=1000,
    tools=[write_file],
    messages=[{"role": "user", "content": task}],
)
print(runner.until_done().content[-1].text)
