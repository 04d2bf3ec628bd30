"""Makes chat templates and their inputs for tests."""

import json

from jinja2.sandbox import ImmutableSandboxedEnvironment

from pxd.chat.templates import ChatTemplate


def refuse(why: str) -> None:
    raise ValueError(why)


def template(source: str, before: str = "") -> ChatTemplate:
    environment = ImmutableSandboxedEnvironment()
    environment.filters["tojson"] = lambda value: json.dumps(value, ensure_ascii=False)
    environment.globals["refuse"] = refuse
    compiled = environment.from_string(before + f"{{% for m in messages %}}{source};{{% endfor %}}")
    return ChatTemplate(lambda messages, **options: compiled.render(messages=messages, **options))


OFFER = "{% for t in tools %}{{ t.function | tojson }};{% endfor %}"
