"""The command line of scripts/bench."""

import signal
import sys

import typer

from tests.checks.bench import batch, gpu, llama, mlx_server, planning, starts

EXAMPLES = """
Examples

  scripts/bench plan               planning time for up to 1,000 nodes

  scripts/bench llama FILE         pxd beside llama.cpp's server, with a GGUF file

  scripts/bench llama --split MODEL   a session and a crowd across a link, beside RPC

  scripts/bench starts FILE        starts and loads, beside Ollama

  scripts/bench batch FILE         `pxd batch` beside `pxd bench`, and a chat beside a job

  scripts/bench batch --card rtx-5090   the same job on a priced card, also with failures

  scripts/bench gpu                an NVIDIA GPU, beside llama-server, RPC and SGLang

  scripts/bench gpu --card rtx-5090 --model qwen3.6:35b guest decode   on a priced card

  scripts/bench mlx DIR            one node on MLX, beside mlx_lm.server
"""

app = typer.Typer(add_completion=False, rich_markup_mode=None, no_args_is_help=True)
app.command()(planning.plan)
app.command()(llama.llama)
app.command()(starts.starts)
app.command()(batch.batch)
app.command()(gpu.gpu)
app.command()(mlx_server.mlx)


@app.callback(epilog=EXAMPLES)
def main() -> None:
    """Benchmark pxd against its baselines, in turns, with the same models and prompts."""
    # Unwind on SIGTERM, so that child processes are stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))


if __name__ == "__main__":
    sys.exit(app())
