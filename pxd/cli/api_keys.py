"""`pxd key`: make, list and revoke the keys with which clients use the API."""

from datetime import datetime
from typing import Annotated

import typer

from pxd.cli.access import parse_duration, told
from pxd.cli.http_client import Client
from pxd.cli.options import BadUse, DataDir, Json, Node, print_json, say, with_examples
from pxd.cli.output import screen_width, show
from pxd.serving.operations.types import ApiKeyView, NewApiKey, RevokedApiKey
from pxd.views.formats import clean
from pxd.views.tables import Column, table

CREATE_HELP = with_examples(
    "Make an API key, which all nodes accept at once, and print it. Nobody can print it again. "
    "Clients need one where the API can be reached from other machines.",
    ("pxd key create laura", "for all models, until it is revoked"),
    ("pxd key create guest --expires 7d", "for a week"),
    ("pxd key create phone --models demo --parallel 2", "for one model, 2 answers at once"),
)
LIST_HELP = with_examples(
    "Show the valid API keys, with the requests and tokens that the nodes have counted since they "
    "started.",
    ("pxd key list", ""),
)
REVOKE_HELP = with_examples(
    "End an API key on all nodes. Answers that have begun are finished.",
    ("pxd key revoke guest", ""),
)

Name = Annotated[str, typer.Argument(metavar="NAME", help="Who or what uses the key.")]

key = typer.Typer(no_args_is_help=True, rich_markup_mode=None)


@key.command("create", help=CREATE_HELP, short_help="Make a key.")
def create(
    name: Name,
    expires: Annotated[
        str | None, typer.Option(metavar="TIME", help="How long it works: 12h, 30d.")
    ] = None,
    models: Annotated[
        str, typer.Option(metavar="NAMES", help="The only models for it, with commas between.")
    ] = "",
    parallel: Annotated[
        int,
        typer.Option(
            metavar="N", min=0, help="At most N answers at once on each node; 0 is the default."
        ),
    ] = 0,
    share_cache: Annotated[
        bool,
        typer.Option(
            "--share-cache",
            help="Share cached prompts with you and with other such keys. That saves time, but "
            "lets them test what the others have asked.",
        ),
    ] = False,
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    lasts = None if expires is None else parse_duration(expires, "--expires")
    if lasts == 0:
        raise BadUse("--expires: a key has to work for some time")
    chosen = [model.strip() for model in models.split(",") if model.strip()]
    body = {"name": name, "expires_in": lasts, "models": chosen, "parallel": parallel}
    body["shares_cache"] = share_cache
    made = Client(node, data_dir).control("api-keys/create", NewApiKey, body)
    words = f"{made.key}\n\nKeep it: it is not shown again. {told(made.confirmations)}"
    say(made, words, as_json=as_json)


@key.command("list", help=LIST_HELP, short_help="Show the keys, and what they were used for.")
def list_keys(node: Node = None, data_dir: DataDir = None, as_json: Json = False) -> None:
    keys = Client(node, data_dir).control("api-keys", list[ApiKeyView])
    if as_json:
        print_json(keys)
    elif keys:
        show(
            table(
                Column("name", [clean(key.name) for key in keys]),
                Column("requests", [str(key.requests) for key in keys], right=True),
                Column("tokens", [str(key.tokens) for key in keys], right=True),
                Column("created", [_date(key.created) for key in keys], rank=1),
                Column("expires", [_date(key.expires) for key in keys]),
                Column("models", [clean(", ".join(key.models)) or "all" for key in keys], least=12),
                Column("parallel", [str(key.parallel or "-") for key in keys], right=True),
                Column("cache", ["shared" if key.shares_cache else "own" for key in keys]),
                width=screen_width(),
            )
        )
    else:
        print("There are no API keys; `pxd key create NAME` makes one.")


@key.command("revoke", help=REVOKE_HELP, short_help="End a key.")
def revoke(name: Name, node: Node = None, data_dir: DataDir = None, as_json: Json = False) -> None:
    revoked = Client(node, data_dir).control("api-keys/revoke", RevokedApiKey, {"name": name})
    words = f"The key {clean(revoked.name)} no longer works. {told(revoked.confirmations)}"
    say(revoked, words, as_json=as_json)


def _date(seconds: int | None) -> str:
    return f"{datetime.fromtimestamp(seconds):%Y-%m-%d %H:%M}" if seconds else "-"
