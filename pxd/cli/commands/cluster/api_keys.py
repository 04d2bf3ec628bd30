"""`pxd key`: create, change, list and revoke API keys."""

import io
import sys
from collections.abc import Sequence
from datetime import datetime
from typing import Annotated

import typer

from pxd.api_types.operations import ApiKeyView, ChangedApiKey, NewApiKey, RevokedApiKey
from pxd.api_types.usage import RECENT_DAYS
from pxd.cli.commands.cluster import usage
from pxd.cli.commands.cluster.access import format_confirmations
from pxd.cli.http_client import Client
from pxd.cli.options import (
    DataDir,
    Json,
    Node,
    PlainHelp,
    UsageError,
    build_help,
    parse_duration_option,
    print_json,
    print_result,
    print_wrapped,
)
from pxd.cli.output import has_unicode, screen_width, show
from pxd.cluster.api_keys import Role
from pxd.views.formats import sanitize
from pxd.views.tables import Column, build_table
from pxd.views.usage import format_token_limits

CREATE_HELP = build_help(
    "Create an API key that works on all machines. Prints the key, the API address, and a chat "
    "link with a QR code. The key is shown only once.",
    ("pxd key create laura", "all models, no expiry"),
    ("pxd key create guest --expires 7d", "valid for a week"),
    ("pxd key create kids --no-load", "can only use models that are already loaded"),
    ("pxd key create phone --models demo --parallel 2", "one model, two requests at a time"),
    ("pxd key create ci --tokens-per-day 2000000", "with a daily budget"),
    ("pxd key create ops --role admin", "manages the cluster with --node"),
)
SET_HELP = build_help(
    "Change an API key's limits on all machines. Its secret stays the same, and so do the limits "
    "that you do not name. Requests that already run are allowed to finish, unless the key "
    "expires.",
    ("pxd key set laura --parallel 8", "eight requests at a time"),
    ("pxd key set guest --expires 7d", "valid for a week from now"),
    ("pxd key set ci --tokens-per-day 0", "no budget"),
    ("pxd key set kids --models all", "any model"),
)
LIST_HELP = build_help(
    f"List the API keys, with their limits and what they have used in the last {RECENT_DAYS} days.",
    ("pxd key list", ""),
)
REVOKE_HELP = build_help(
    "Revoke an API key on all machines.",
    ("pxd key revoke guest", ""),
)

Name = Annotated[str, typer.Argument(metavar="NAME", help="Who or what uses the key.")]

PARALLEL_HELP = "Max concurrent requests per machine; 0 for the default."
ROLE_HELP = (
    "What the key is for: `user` runs models, `metrics` only scrapes and probes, and `admin` only "
    "manages models, settings, keys, requests and drains."
)
BUDGET_HELP = "Max uncached input and output tokens per day (UTC), on all machines; 0 for no limit."
MAX_TOKENS_HELP = "Max output tokens of a response, whatever its request asks for; 0 for no limit."
SHARE_CACHE_HELP = (
    "Share the prefix cache with the other keys that have this option. This is faster, but lets "
    "their users work out each other's prompts, token by token."
)

key = typer.Typer(no_args_is_help=True, rich_markup_mode=None)


@key.command("create", cls=PlainHelp, help=CREATE_HELP, short_help="Create a key.")
def create(
    name: Name,
    role: Annotated[Role, typer.Option("--role", metavar="ROLE", help=ROLE_HELP)] = "user",
    expires: Annotated[
        str | None, typer.Option(metavar="TIME", help="Expire after this time: 12h, 30d.")
    ] = None,
    models: Annotated[
        str, typer.Option(metavar="NAMES", help="Allow only these models, comma-separated.")
    ] = "",
    parallel: Annotated[int, typer.Option(metavar="N", min=0, help=PARALLEL_HELP)] = 0,
    tokens_per_day: Annotated[int, typer.Option(metavar="N", min=0, help=BUDGET_HELP)] = 0,
    max_tokens: Annotated[int, typer.Option(metavar="N", min=0, help=MAX_TOKENS_HELP)] = 0,
    no_load: Annotated[
        bool, typer.Option("--no-load", help="Allow only models that are already loaded.")
    ] = False,
    share_cache: Annotated[bool, typer.Option("--share-cache", help=SHARE_CACHE_HELP)] = False,
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    lifetime_s = None if expires is None else _parse_lifetime(expires)
    model_names = _parse_models(models)
    body = {"name": name, "expires_in": lifetime_s, "models": model_names, "parallel": parallel}
    body |= {"shares_cache": share_cache, "no_load": no_load}
    body |= {"role": role, "tokens_per_day": tokens_per_day, "max_tokens": max_tokens}
    new_key = Client(node, data_dir).control("api-keys/create", NewApiKey, body)
    if as_json:
        print_json(new_key)
    else:
        _show_key(new_key)


def _parse_lifetime(text: str) -> float | None:
    """Return the seconds of `--expires`; None for never."""
    if text == "never":
        return None
    lifetime_s = parse_duration_option(text, "--expires")
    if lifetime_s == 0:
        raise UsageError("--expires: must be greater than 0")
    return lifetime_s


def _parse_models(text: str) -> list[str]:
    """Return the names in `--models`; none for all."""
    names = [name.strip() for name in text.split(",") if name.strip()]
    return [] if names == ["all"] else names


def _show_key(new_key: NewApiKey) -> None:
    print_wrapped(
        f"{new_key.key}\n\nSave this key now; it will not be shown again. "
        f"{format_confirmations(new_key.confirmations)}"
    )
    if new_key.link:
        print(f"\nAPI address: {new_key.address}")
        print(f"Chat link (includes the key):\n{new_key.link}")
    if new_key.link and sys.stdout.isatty():
        print(_qr_code(new_key.link), end="")
    if new_key.warning:
        print_wrapped(f"! {new_key.warning}")


def _qr_code(link: str) -> str:
    import segno

    buffer = io.StringIO()
    segno.make(link, error="l", micro=False).terminal(buffer, border=2, compact=has_unicode())
    # The blocks stand for light modules, whatever the terminal's own colors are.
    return "".join(f"\x1b[97;40m{line}\x1b[0m\n" for line in buffer.getvalue().splitlines())


@key.command("set", cls=PlainHelp, help=SET_HELP, short_help="Change a key's limits.")
def set_limits(
    name: Name,
    role: Annotated[Role | None, typer.Option("--role", metavar="ROLE", help=ROLE_HELP)] = None,
    expires: Annotated[
        str | None,
        typer.Option(metavar="TIME", help="Expire after this time from now: 12h, 30d, or never."),
    ] = None,
    models: Annotated[
        str | None,
        typer.Option(metavar="NAMES", help="Allow only these models, comma-separated, or all."),
    ] = None,
    parallel: Annotated[int | None, typer.Option(metavar="N", min=0, help=PARALLEL_HELP)] = None,
    tokens_per_day: Annotated[
        int | None, typer.Option(metavar="N", min=0, help=BUDGET_HELP)
    ] = None,
    max_tokens: Annotated[
        int | None, typer.Option(metavar="N", min=0, help=MAX_TOKENS_HELP)
    ] = None,
    no_load: Annotated[
        bool | None,
        typer.Option("--no-load/--load", help="Allow only models that are already loaded, or not."),
    ] = None,
    share_cache: Annotated[
        bool | None, typer.Option("--share-cache/--no-share-cache", help=SHARE_CACHE_HELP)
    ] = None,
    node: Node = None,
    data_dir: DataDir = None,
    as_json: Json = False,
) -> None:
    given = {"parallel": parallel, "no_load": no_load, "shares_cache": share_cache}
    given |= {"tokens_per_day": tokens_per_day, "max_tokens": max_tokens}
    limits: dict[str, object] = {
        field: value for field, value in given.items() if value is not None
    }
    if role is not None:
        limits["role"] = role
    if expires is not None:
        limits["expires_in"] = _parse_lifetime(expires)
    if models is not None:
        # An empty variable in a script must not open all models to the key.
        if not models.replace(",", "").strip():
            raise UsageError("--models: name at least one model, or `all`")
        limits["models"] = _parse_models(models)
    if not limits:
        raise UsageError("name a limit to change, such as --parallel 8; see `pxd key set --help`")
    changed = Client(node, data_dir).control("api-keys/set", ChangedApiKey, {"name": name} | limits)
    if as_json:
        print_json(changed)
        return
    confirmations = format_confirmations(changed.confirmations)
    print_wrapped(f"The key {sanitize(name)} has these limits now. {confirmations}".strip())
    show(build_table(*_build_limit_columns([changed]), width=screen_width()))
    _print_token_limits([changed])
    if changed.warning:
        print_wrapped(f"! {changed.warning}")


@key.command("list", help=LIST_HELP, short_help="List the keys and their limits.")
def list_keys(node: Node = None, data_dir: DataDir = None, as_json: Json = False) -> None:
    keys = Client(node, data_dir).control("api-keys", list[ApiKeyView])
    if as_json:
        print_json(keys)
    elif keys:
        show(
            build_table(
                Column("name", [sanitize(key.name) for key in keys], min_width=10),
                Column("requests", [str(key.requests) for key in keys], align_right=True),
                Column("tokens", [str(key.tokens) for key in keys], align_right=True),
                Column("created", [_format_date(key.created) for key in keys], priority=1),
                *_build_limit_columns(keys),
                width=screen_width(),
            )
        )
        _print_token_limits(keys)
        print_wrapped(f"Counts are for the last {RECENT_DAYS} days: see `pxd key usage`.")
    else:
        print("No API keys. Create one with `pxd key create NAME`.")


key.command("usage", help=usage.HELP, short_help="Show what each key has used.")(usage.usage)


@key.command("revoke", cls=PlainHelp, help=REVOKE_HELP, short_help="Revoke a key.")
def revoke(name: Name, node: Node = None, data_dir: DataDir = None, as_json: Json = False) -> None:
    revoked = Client(node, data_dir).control("api-keys/revoke", RevokedApiKey, {"name": name})
    confirmations = format_confirmations(revoked.confirmations)
    text = f"The key {sanitize(revoked.name)} no longer works. {confirmations}"
    print_result(revoked, text.strip(), as_json=as_json)


def _build_limit_columns(keys: Sequence[ApiKeyView | ChangedApiKey]) -> list[Column]:
    return [
        Column("expires", [_format_date(key.expires) for key in keys]),
        Column("models", [_format_models(key) for key in keys], min_width=12),
        Column("parallel", [str(key.parallel or "-") for key in keys], align_right=True),
        Column("cache", ["shared" if key.shares_cache else "private" for key in keys]),
    ]


def _print_token_limits(keys: Sequence[ApiKeyView | ChangedApiKey]) -> None:
    """Print them as sentences, since 80 columns have no room for them in the table."""
    for view in keys:
        if limits := format_token_limits(view.tokens_per_day, view.max_tokens):
            print_wrapped(f"{sanitize(view.name)}: {limits}.")


def _format_models(key: ApiKeyView | ChangedApiKey) -> str:
    if key.role != "user":
        return f"none ({key.role})"
    return (sanitize(", ".join(key.models)) or "all") + (", if loaded" if key.no_load else "")


def _format_date(seconds: int | None) -> str:
    return f"{datetime.fromtimestamp(seconds):%Y-%m-%d %H:%M}" if seconds else "-"
