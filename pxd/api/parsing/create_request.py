"""Parses the body of Ollama's /api/create, which has a field for each part of a Modelfile."""

import shlex
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from pxd.api.parsing.fields import decode_body
from pxd.api.parsing.unsupported_fields import unsupported_parameter_error
from pxd.api_types.operations import VariantDefinition
from pxd.bounds import Name
from pxd.cluster.aliases import MAX_PRESET_MESSAGES, PresetMessage
from pxd.models.modelfile_syntax import REFUSALS
from pxd.serving.requests.generation import InvalidRequest

_NO_FILES = "pxd takes no uploads; `pxd create` and `pxd pull` take a file's path"
_NO_QUANTIZING = "pxd does not quantize; pull a file that has that quantization"
_REFUSED_FIELDS = {
    "template": REFUSALS["TEMPLATE"],
    "adapters": REFUSALS["ADAPTER"],
    "renderer": REFUSALS["RENDERER"],
    "parser": REFUSALS["PARSER"],
    "capabilities": REFUSALS["CAPABILITY"],
    **dict.fromkeys(("files", "draft_files", "path"), _NO_FILES),
    **dict.fromkeys(("quantize", "quantization", "draft_quantize"), _NO_QUANTIZING),
    **dict.fromkeys(("info", "list", "remote_host"), "pxd does not support this"),
    "modelfile": "send `from`, `system`, `parameters` and `messages`, as Ollama now requires",
}


class _Message(PresetMessage, frozen=True):
    """Its `thinking` is dropped, as chat templates drop that of earlier turns."""

    content: str = ""
    images: Any = None
    tool_calls: Any = None


class CreateRequest(msgspec.Struct, rename={"base": "from"}):
    model: Name = ""
    name: Name = ""
    stream: bool | None = None
    base: Annotated[str, Meta(max_length=256)] | None = None
    system: str | None = None
    parameters: dict[str, Any] | None = None
    messages: Annotated[list[_Message], Meta(max_length=MAX_PRESET_MESSAGES)] | None = None
    license: str | list[str] | None = None
    template: Any = None
    """Declared so that it is refused with the reason that applies here."""

    def to_definition(self) -> VariantDefinition:
        """Raises `InvalidRequest`."""
        if not self.base:
            raise InvalidRequest("from: name the model that it is a variant of", param="from")
        messages = self.messages or ()
        if any(message.images or message.tool_calls for message in messages):
            raise unsupported_parameter_error("messages", "those of a variant have only text")
        licenses = [self.license] if isinstance(self.license, str) else self.license or ()
        presets = tuple(PresetMessage(message.role, message.content) for message in messages)
        return VariantDefinition(
            base=self.base,
            system=self.system or None,
            parameters=self.parameters or {},
            messages=presets or None,
            license="\n".join(licenses),
        )


def parse_create_request(body: bytes) -> CreateRequest:
    """Raises `InvalidRequest`, also for a field that pxd cannot honor."""
    request = decode_body(body, CreateRequest)
    fields = msgspec.json.decode(body, type=dict[str, msgspec.Raw])
    for name, reason in _REFUSED_FIELDS.items():
        if name in fields and msgspec.json.decode(fields[name]):
            model = shlex.quote(request.base or "MODEL")
            raise unsupported_parameter_error(name, reason.replace("MODEL", model))
    return request
