"""Runs pxd with a model that says `scripted_completions`, on a simulated card.

Only the logits are replaced, in `scripted_site`. So templates, caches, drafts and parsers are pxd's
own. The card's directory holds what the check, the daemons and the executors tell each other.
"""

import json
import os
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer

from pxd.cli.main import main
from pxd.patches import hide_torch
from tests.checks.clients.day import Day, Request
from tests.checks.clients.scripted_completions import completion_for


def script_requests(directory: Path) -> None:
    from pxd.serving.requests.recovery import RequestStream

    tokenizer = Tokenizer.from_file(str(directory / "tokenizer.json"))
    day = Day(directory)
    kinds = {}
    begin = RequestStream.__init__
    end = RequestStream.__aexit__

    def begin_scripted(stream: RequestStream, *arguments: Any) -> None:
        begin(stream, *arguments)
        prompt = tokenizer.decode(list(stream.prompt_ids), skip_special_tokens=False)
        kinds[stream.id], text = day.answer(prompt) if day.is_on else ("", completion_for(prompt))
        thought = "Next step.\n</think>\n\n" if prompt.endswith("<think>\n") else ""
        tokens = tokenizer.encode(f"{thought}{text}<|im_end|>").ids
        script = directory / f"{stream.sampling.seed}.json"
        script.write_text(json.dumps([stream.prompt_tokens, tokens]))

    async def end_recorded(stream: RequestStream, *arguments: Any) -> None:
        if (kind := kinds.pop(stream.id, "")) and day.is_on:
            day.record(Request(kind, stream.prompt_tokens, stream.prompt_use.num_cached))
        await end(stream, *arguments)

    setattr(RequestStream, "__init__", begin_scripted)  # noqa: B010
    setattr(RequestStream, "__aexit__", end_recorded)  # noqa: B010


if __name__ == "__main__":
    hide_torch()
    script_requests(Path(os.environ["CARD_DIR"]))
    main()
