"""Modelfiles are read as Ollama reads them, and written so that they read back the same."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pxd.bounds import MAX_CONTEXT
from pxd.cluster.aliases import PresetMessage
from pxd.models.modelfile_syntax import format_modelfile, parse_modelfile, translate_parameters


def test_quotes_comments_case_and_repeated_instructions() -> None:
    definition = parse_modelfile(
        '# A pirate\n\n  from\tqwen3:8b  \nSYSTEM first\nSystem """\nSay "arr"\n# twice\n"""  \n'
        'PARAMETER stop "User: "\nparameter stop <|end|>\nPARAMETER temperature 0.5\n'
        'MESSAGE user Who # are you?\nMESSAGE assistant "A\npirate"\nLICENSE MIT'
    )
    assert (definition.base, definition.license) == ("qwen3:8b", "MIT")
    assert definition.system == '\nSay "arr"\n# twice\n'
    assert definition.parameters == {"stop": ["User: ", "<|end|>"], "temperature": 0.5}
    assert [each.content for each in definition.messages] == ["Who # are you?", "A\npirate"]


@pytest.mark.parametrize(
    ("line", "named"),
    [
        ("TEMPLATE {{ .Prompt }}", "TEMPLATE is not supported"),
        ("ADAPTER ./lora", "--adapter"),
        ("RENDERER qwen", "RENDERER"),
        ("SYSTEN hello", "'SYSTEN' is no instruction"),
        ("FROM other", "exactly one line"),
        ('SYSTEM """open', "line 2: SYSTEM has no closing"),
        ("MESSAGE robot hi", "MESSAGE robot"),
        ("PARAMETER num_ctx many", "PARAMETER num_ctx"),
        ('PARAMETER stop "User:" // end\nSYSTEM "Hi"', "line 2: PARAMETER has text after"),
        (
            "ADAPTER b\nTEMPLATE c\nPARAMETER x 1\nPARAMETER top_p 7",
            "(?s)pull a.*TEMP.* x .*top_p",
        ),
        ("PARAMETER mirostat 2", "PARAMETER mirostat"),
        ("PARAMETER temperature warm", "PARAMETER temperature: expected 0 to 2"),
        ("PARAMETER temperature nan", "PARAMETER temperature"),
        ("PARAMETER repeat_penalty 0", "PARAMETER repeat_penalty"),
        ("PARAMETER seed 1.5", "PARAMETER seed"),
    ],
)
def test_what_cannot_be_honored_is_refused_by_name(line: str, named: str) -> None:
    with pytest.raises(ValueError, match=named):
        translate_parameters(parse_modelfile(f"FROM a\n{line}\n").parameters)


def test_parameters_get_pxds_names() -> None:
    given = {"num_predict": -1, "repeat_penalty": 1.1, "seed": 0, "num_ctx": 4096, "typical_p": 1}
    given |= {"top_k": -1, "num_thread": 4, "mirostat": 0, "mirostat_tau": 5}
    settings = {"max_tokens": MAX_CONTEXT, "repetition_penalty": 1.1, "top_k": 0}
    assert translate_parameters(given) == (settings, 0, 4096, ["num_thread", "mirostat_tau"])


@pytest.mark.parametrize(
    ("written", "read"),
    [
        ('"User:" # end', "User:"),
        ('"User:"# end', "User:"),
        ('"User:" # the "end"', "User:"),
        ('"""a\nb""" # end', "a\nb"),
        ('"Say "hi"" # end', 'Say "hi"'),
        ('"Use "#" here"', 'Use "#" here'),
        ('"""x = "a" # code\ny"""', 'x = "a" # code\ny'),
    ],
)
def test_a_comment_after_a_quoted_value_swallows_nothing(written: str, read: str) -> None:
    definition = parse_modelfile(f'FROM a\nPARAMETER stop {written}\nSYSTEM """Hi"""\n')
    assert (definition.parameters, definition.system) == ({"stop": [read]}, "Hi")


def test_ollamas_printed_modelfile_is_refused_with_its_name() -> None:
    text = f"# FROM qwen3:8b\n\nFROM /m/blobs/sha256-{'a' * 64}\nTEMPLATE x\n"
    with pytest.raises(ValueError, match=r"(?s)TEMPLATE.*`pxd pull qwen3:8b`"):
        parse_modelfile(text)


TEXTS = st.lists(st.sampled_from(['"', '"""', "\n", "\r", " ", "#", "a", "FROM /etc"])).map("".join)


@given(TEXTS, TEXTS, TEXTS.filter(bool))
def test_any_text_reads_back_or_is_inherited(system: str, message: str, stop: str) -> None:
    messages = (PresetMessage("user", message),)
    values = {"system": system, "stop": (stop,), "top_k": 3}
    read = parse_modelfile(format_modelfile("own", "base", values, messages, ""))
    expected = system, messages, [stop]
    actual = read.system, read.messages, read.parameters.get("stop")
    assert all(value in (wanted, None) for value, wanted in zip(actual, expected, strict=True))
    assert read.base == ("own" if None in actual else "base")
    assert read.parameters["top_k"] == 3


def test_no_break_spaces_separate_words():
    pasted = '\xa0FROM\xa0demo\nPARAMETER\xa0top_k\xa03\nSYSTEM\xa0"Be brief."\n'
    assert parse_modelfile(pasted) == parse_modelfile(pasted.replace("\xa0", " "))
