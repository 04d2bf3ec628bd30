"""The expected prompts follow the documentation of Go's text/template and of Ollama."""

import pytest

from pxd.models.errors import ModelError
from pxd.models.go_template import GoTemplate

ROLES = ("system", "user", "assistant", "user", "user")
CHAT = [{"role": role, "content": text} for role, text in zip(ROLES, "sabcd", strict=True)]


@pytest.mark.parametrize(
    ("source", "prompt"),
    [
        (
            "{{ if .System }}<{{ .System }}>{{ end }}[{{ .Prompt }}]{{ .Response }};",
            "<s>[a]b;[c\n\nd]",
        ),
        ("Q {{ .Prompt }} A ", "Q a A bQ c\n\nd A "),
        ("{{ if .Prompt }}[{{ .Response }}]{{ end }}.", "[b].["),
        (
            " {{- range .Messages -}} {{ slice .Role 0 1 }} {{- /* }} */ -}} , {{ end }}",
            "s, u, a, u, ",
        ),
        (
            "{{ range $i, $_ := .Messages }}{{ $last := eq (len (slice $.Messages $i)) 1 }}"
            '{{ if and $last (not $.Tools) }}L{{ else if eq .Role "user" "system" }}{{ $i }}'
            "{{ else }}-{{ end }}{{ end }}",
            "01-L",
        ),
        (
            '{{ $all := "" }}{{ range .Messages }}{{ if ne .Role "user" }}{{ continue }}{{ end }}'
            '{{ $all = printf "%s<%s>" $all .Content }}{{ break }}{{ end }}{{ $all }}',
            "<a>",
        ),
        ('{{ with (index .Messages 1).Content }}{{ . | json }}{{ end }}{{ "}}\\n" }}', '"a"}}\n'),
    ],
)
def test_a_chat_is_written_as_in_ollama(source: str, prompt: str) -> None:
    assert GoTemplate(source, "^")(CHAT) == f"^{prompt}"


@pytest.mark.parametrize(
    ("source", "words"),
    [
        ("{{ if .Prompt }}", "without an `end`"),
        ("{{ end }}", "too many"),
        ('{{ define "x" }}{{ end }}', "define"),
        ("{{ html .Prompt }}", "html"),
    ],
)
def test_what_is_not_understood_is_named(source: str, words: str) -> None:
    with pytest.raises(ModelError, match=words):
        GoTemplate(source)(CHAT)
