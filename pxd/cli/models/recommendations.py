"""`pxd search` without words: recommend models for the machines of the cluster."""

from rich.console import RenderableType

from pxd.cli.http_client import Client
from pxd.cli.options import print_json
from pxd.cli.output import screen_width, show
from pxd.views.formats import gib, rate
from pxd.views.status_types import Recommendation
from pxd.views.tables import Column, table


def recommend(client: Client, *, as_json: bool) -> None:
    found = client.control("recommendations", list[Recommendation])
    if as_json:
        print_json(found)
        return
    if not found:
        print("No machine has memory for models. See `pxd status`, or add one with `pxd invite`.")
        return
    encoders, found = [each for each in found if each.encoder], [e for e in found if not e.encoder]
    fitting = [each for each in found if not each.missing]
    show(
        table(
            Column("model", [each.name for each in found]),
            Column("format", [_files(each) for each in found], rank=1),
            Column("size", [gib(each.size) for each in found], rank=1, right=True),
            Column("memory", [gib(each.memory) for each in found], right=True),
            Column("on this cluster", [_speed(each) + _context(each) for each in found]),
            Column("good at", [_good_at(each) for each in found], min_width=8),
            width=screen_width(),
        ),
        "",
    )
    print("`memory` is for a 64k context. `needs … more` is for the shortest one, 1k.")
    print("`slow` models are expected to write more slowly than you read.")
    if any(each.is_dequantized for each in found):
        print("Some models need more memory than their size, as these machines dequantize them.")
    if fitting:
        print(f"To try the first one: `pxd run {fitting[0].name}`")
    if encoders:
        show("", _encoder_table(encoders), "")
        print("These are for document search, and run alongside a chat model.")
    print("`pxd search WORDS` searches Hugging Face. `pxd list` shows your models.")


def _encoder_table(found: list[Recommendation]) -> RenderableType:
    return table(
        Column("model", [each.name for each in found]),
        Column("for", [each.encoder for each in found]),
        Column("memory", [gib(each.memory) for each in found], rank=1, right=True),
        Column("on this cluster", [_speed(each) + _longest_text(each) for each in found]),
        Column("good at", [each.good_at for each in found], min_width=8),
        width=screen_width(),
    )


def _files(recommendation: Recommendation) -> str:
    return recommendation.repository.partition(":")[2] or "safetensors"


def _good_at(recommendation: Recommendation) -> str:
    # In front, since narrow screens cut the end.
    return "images, " * recommendation.vision + recommendation.good_at


def _context(recommendation: Recommendation) -> str:
    return f", {recommendation.context // 1024}k context" if recommendation.context else ""


def _longest_text(encoder: Recommendation) -> str:
    return f", {encoder.context:,} tokens" if encoder.context else ""


def _speed(recommendation: Recommendation) -> str:
    if recommendation.missing:
        return f"needs {gib(recommendation.missing)} more"
    where = ", partly on a CPU" if recommendation.needs_cpu else ""
    if recommendation.measured_tokens_per_s:
        return f"{rate(recommendation.measured_tokens_per_s)} tokens/s{where}"
    return f"{'slow' if recommendation.slow else 'fits'}{where}"
