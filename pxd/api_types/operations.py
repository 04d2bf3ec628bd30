"""Defines the argument and result types of cluster operations."""

from typing import Annotated, Any, Literal

import msgspec
from msgspec import UNSET, UnsetType

from pxd.bounds import Count, Identifier
from pxd.cluster.aliases import PresetMessage, PresetMessages
from pxd.cluster.api_keys import KeyModels, KeyName, Role
from pxd.cluster.engine_failure import EngineFailure
from pxd.cluster.model_settings import ModelSettings
from pxd.model_options import ModelOptions


class EngineFailureReport(msgspec.Struct, frozen=True, kw_only=True):
    """A failure of an engine on the node that is asked, with all that a maintainer needs."""

    at: float
    """In seconds since the epoch."""
    model: str
    failure: EngineFailure
    is_at_load: bool
    left_out: tuple[str, ...]
    """The fast paths that were turned off."""
    output: tuple[str, ...]
    """The engine's last lines."""


class LayoutView(msgspec.Struct, frozen=True, kw_only=True):
    """A pipeline's `Layout` and context. `batch` and `requests` are 0 if they are not fixed."""

    context: int
    batch: int
    requests: int
    snapshots: int
    attention_bytes: int
    full_requests: int = 0
    """How many of `requests` have as much KV cache as `--parallel` reserves for one."""
    draft_bytes: int = 0
    wanted_batch: int = 0
    """The batch size that more memory would allow."""
    gave_up: list[str]
    """What more memory would add."""
    drafts: str = ""
    """Where a loaded pipeline's draft tokens come from, and why not from a drafter."""
    is_requantized: bool = False
    """See `Capabilities`."""


class NodeRef(msgspec.Struct, frozen=True, kw_only=True):
    """A node, by peer id and by name if that is known."""

    id: str
    name: str

    def by_name(self) -> tuple[str, str]:
        """The key that sorts nodes by name."""
        return self.name, self.id


class Restarting(msgspec.Struct, frozen=True, kw_only=True):
    """The response of a node that has begun to restart."""

    node: NodeRef
    started: float
    """The old process's `NodeView.started`. A different value means that the node is back."""
    within: Annotated[float, msgspec.Meta(ge=0, le=7200)]
    """The max time that the node waits for others to take over, in seconds."""
    overridden: Annotated[list[Identifier], msgspec.Meta(max_length=256)] = []
    """The saved options that the node's command line overrides."""


class Confirmations(msgspec.Struct, frozen=True, kw_only=True):
    """Lists the members that confirmed a change, and those that could not be reached yet."""

    confirmed: list[NodeRef]
    unconfirmed: list[NodeRef]


class KeyRotation(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a key rotation. The previous key works for `grace` more seconds. `superseded`
    means that the key before that one was still valid and has now stopped working."""

    generation: int
    grace: float
    confirmations: Confirmations
    superseded: bool = False


class KickResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of banning a node or letting it in. A ban comes with a `rotation`."""

    node: NodeRef
    banned: bool
    confirmations: Confirmations
    rotation: KeyRotation | None = None
    remaining_keys: tuple[str, ...] = ()
    """The names of the API keys that were made on the banned node, and still work."""
    revoked_keys: tuple[str, ...] = ()
    """The names of those that the ban has revoked."""


class NewApiKey(msgspec.Struct, frozen=True, kw_only=True):
    """A new API key. Nobody can read `key` again."""

    name: str
    key: str
    confirmations: Confirmations
    address: str = ""
    """The base URL for OpenAI's clients on other machines."""
    link: str = ""
    """Opens the page's chat, signed in with the key."""
    warning: str = ""
    """Why `address` and `link` do not work yet."""


class SharingStatus(msgspec.Struct, frozen=True, kw_only=True):
    """Whether other machines reach a node's API."""

    shared: bool
    network: bool
    """Whether the node itself listens on the network, rather than behind a proxy."""
    needs_key: bool
    urls: list[str]
    """The URLs for other machines, the likeliest first. Listed even before the API is shared."""
    http: str = ""
    """The value of `--http`, if that option is what shares the API."""


MAX_KEY_LIFETIME_S = 100 * 365 * 86400.0
KeyLifetime = Annotated[float, msgspec.Meta(gt=0, le=MAX_KEY_LIFETIME_S)]
"""In seconds from now."""
KeyParallel = Annotated[int, msgspec.Meta(ge=0, le=1_000_000)]
"""The maximum number of sequences at once on each node; 0 for the default."""


class KeyLimitsChange(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """New limits for the API key `name`. Those that are unset stay as they are."""

    name: KeyName
    expires_in: KeyLifetime | UnsetType | None = UNSET
    """None means never."""
    models: KeyModels | UnsetType = UNSET
    parallel: KeyParallel | UnsetType = UNSET
    shares_cache: bool | UnsetType = UNSET
    no_load: bool | UnsetType = UNSET
    tokens_per_day: Count | UnsetType = UNSET
    max_tokens: Count | UnsetType = UNSET
    role: Role | UnsetType = UNSET


class ChangedApiKey(msgspec.Struct, frozen=True, kw_only=True):
    """An API key's limits after a change. See `ApiKeyView`."""

    name: str
    expires: int | None
    models: tuple[str, ...]
    parallel: int | None
    shares_cache: bool
    no_load: bool
    tokens_per_day: int | None = None
    max_tokens: int | None = None
    role: Role = "user"
    confirmations: Confirmations
    warning: str = ""


class RevokedApiKey(msgspec.Struct, frozen=True, kw_only=True):
    name: str
    confirmations: Confirmations


class ApiKeyView(msgspec.Struct, frozen=True, kw_only=True):
    """A valid API key, and what it has used in the last `usage.RECENT_DAYS` days. Times are in
    seconds since the epoch."""

    name: str
    created: int
    expires: int | None
    models: tuple[str, ...]
    """Empty for all."""
    parallel: int | None
    shares_cache: bool = False
    no_load: bool = False
    tokens_per_day: int | None = None
    max_tokens: int | None = None
    role: Role = "user"
    requests: int
    tokens: int


MAX_DRAIN_S = 365 * 86400
DrainSeconds = Annotated[float, msgspec.Meta(gt=0, le=MAX_DRAIN_S)]


class ModelDrainCost(msgspec.Struct, frozen=True, kw_only=True):
    """What a drain would do to a loaded model. Machines are given by name."""

    name: str
    outcome: Literal["stays", "moves", "unloads", "stops"]
    """With `stays`, it keeps some of its pipelines. Only a model on demand `unloads`."""
    machines: list[str] = []
    """Where it then runs, if that is known."""
    fetching: list[str] = []
    """The `machines` that do not have their layers of the model on disk yet."""
    pauses: bool = False
    """Whether no pipeline serves while the new one loads."""
    lost_replicas: int = 0
    old_context: int = 0
    new_context: int = 0
    loses_images: bool = False
    slowdown: float = 1.0
    """How many times longer an agent's session would take, by estimate."""


class DrainCost(msgspec.Struct, frozen=True, kw_only=True):
    """The forecast for a drain."""

    node: NodeRef
    models: list[ModelDrainCost]
    """The models that the drain would change."""
    blocked_by: list[str] = []
    """The pinned models for which the drain is refused. `models` then says what `--force` costs."""


class DrainResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of draining or resuming a node. `changed` is false if it already was. `until` is
    when the drain ends by itself, in seconds since the epoch."""

    node: NodeRef
    drained: bool
    changed: bool
    forced: bool = False
    until: float | None = None


class ModelChoiceResult(msgspec.Struct, frozen=True):
    """The result of pinning, unpinning or stopping a model."""

    model: str
    """The model's full name."""
    names: list[str]
    """All models that are pinned now."""
    outgoing: list[str]
    """The replaced models, which are unloaded once the others are served."""
    changed: bool
    left_out: tuple[str, ...] = ()
    """The settings in the model's files that pxd ignores."""
    options: ModelOptions = ModelOptions()
    on_demand: bool = False
    """Whether `model` was stopped without having been pinned."""
    notes: tuple[str, ...] = ()
    """Sentences for the user about how `model` was found."""
    load: str = ""
    """The model whose load serves `model`."""


class SettingsView(msgspec.Struct, frozen=True):
    """The settings of a model or a variant, as `pxd show` prints them."""

    model: str
    settings: ModelSettings
    aliases: list[str]
    files: dict[str, Any] = {}
    """The defaults from the model's files."""
    unread: str = ""
    """Why the model's files cannot be read now; empty if they can."""
    tool_calls: str = ""
    """The syntax of the model's tool calls, or why it has none; empty if not yet tested."""
    split_note: str = ""
    """Sentences on why it cannot be split, and on the memory that one machine needs for it."""
    layouts: list[LayoutView] = []
    """What each of its pipelines has allocated; empty unless it is loaded."""
    default_origins: dict[str, str] = {}
    """For each setting in `files` that the files leave open, the program whose default it is."""
    variant_of: str = ""
    """The model of a variant."""
    variants: list[str] = []
    inherited: ModelSettings = ModelSettings()
    """The settings of its model that apply to a variant."""
    messages: tuple[PresetMessage, ...] = ()
    seed: int | None = None
    license: str = ""
    ignored: str = ""
    """A sentence on what its files ask for in vain; empty if pxd applies all."""
    has_own_template: bool = False
    """Whether that includes a template that changes the answers."""
    modelfile: str = ""
    """A Modelfile from which `pxd create` makes an equal variant."""

    @property
    def effective(self) -> dict[str, Any]:
        """The value that counts for each setting that has one."""
        inherited, own = msgspec.to_builtins((self.inherited, self.settings))
        return {**self.files, **inherited, **own}


class VariantDefinition(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What a Modelfile asks for. None, and an empty `license`, keep what `base` has."""

    base: Annotated[str, msgspec.Meta(min_length=1, max_length=256)]
    system: str | None = None
    parameters: dict[str, Any] = {}
    messages: PresetMessages | None = None
    license: str = ""


class CreatedVariant(msgspec.Struct, frozen=True):
    name: str
    model: str
    """The same as `name` if that has weights of its own."""
    confirmations: Confirmations
    notes: tuple[str, ...] = ()
    is_fetching: bool = False
    """Whether its model is still being downloaded."""


class SettingsChange(msgspec.Struct, frozen=True):
    """A model's settings and aliases after a change. `moved` has the models that its new aliases
    stood for before."""

    model: str
    settings: ModelSettings
    aliases: list[str]
    moved: dict[str, str]
    confirmations: Confirmations
    note: str = ""
    """Why the model cannot be loaded with these settings yet; empty if it can."""
    costs: str = ""
    """What the model gives up for the change, and how to undo it."""
    undo: str = ""
    """The command that restores the settings with which the model was loaded."""


def explain_unsaved_change(change: str, reason: str) -> str:
    """The message for a `change` that is in force, but could not be written to disk."""
    return (
        f"{change}, but this machine cannot save the change ({reason}), so a restart may undo it: "
        "free some disk space and pxd will save it automatically"
    )


def explain_rejected_change(error: OSError) -> str:
    """The message for a change that was not made, because it could not be written to disk."""
    return (
        f"this machine cannot save the change ({error.strerror or error}), so nothing has changed"
    )
