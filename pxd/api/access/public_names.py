"""Keeps everybody but the owner from naming a file on this machine as a model."""

import re

from pxd.api.daemon import Daemon
from pxd.api.errors import ApiError, forbidden
from pxd.models.catalog import candidate_repositories, match_model_name
from pxd.models.name_advice import unknown_model_advice
from pxd.settings import DEMO_MODEL
from pxd.store.core.manifest import is_hub_id
from pxd.views.stored import collect_models

_ONLY_PUBLIC = (
    "without the control token, you can name only the cluster's models and Hugging Face models, as "
    "OWNER/NAME or OWNER/NAME:QUANTIZATION; for local files and adapters, use `pxd pull` on that "
    "machine"
)


def refuse_paths(*names: str) -> None:
    """Raise `ApiError` (403) if a name, which is only to be looked up, has the form of a path."""
    if any(name.startswith(("/", "~", ".")) for name in names):
        raise forbidden(_ONLY_PUBLIC)


def resolve_public_name(daemon: Daemon, name: str) -> str:
    """Resolve a name to a hub model or a listed one, never to a path. Raises `ApiError`."""
    if name == DEMO_MODEL or _is_hub_model(name):
        return name
    status = daemon.status()
    listed_names = (*(model.name for model in collect_models(status)), *status.variants)
    names = [listed for listed in listed_names if listed not in status.private]
    if match := match_model_name(name, {listed: listed for listed in names}):
        return match
    # A plain name is just unknown. Anything else may be a path.
    if re.fullmatch(r"\w[\w.:-]*", name):
        message = f"there is no model {name!r}.{unknown_model_advice(name, names)}"
        raise ApiError(404, message, code="model_not_found")
    raise forbidden(_ONLY_PUBLIC)


def _is_hub_model(name: str) -> bool:
    """Whether `name` is in the catalog, or is OWNER/NAME with an optional suffix like ":Q4_K_M"."""
    # A catalog name gives several repositories, all on the hub. Any other name gives one.
    repository = candidate_repositories(name)[0]
    return is_hub_id(re.sub(r":\w[\w./-]*\Z", "", repository))
