"""Generates JSON schemas for tests of structured output."""

from typing import Any

from hypothesis import strategies as st

Schema = dict[str, Any]

names = st.text('abcxyz é"\\', min_size=1, max_size=4)
texts = st.fixed_dictionaries(
    {"type": st.just("string"), "maxLength": st.integers(2, 6)},
    optional={"minLength": st.integers(0, 2)},
)
whole = st.builds(
    lambda least, size, kind: {"type": kind, "minimum": least, "maximum": least + size},
    st.integers(-500, 500),
    st.integers(0, 900),
    st.sampled_from(["integer", "number"]),
)
leaves = st.one_of(
    texts,
    whole,
    st.sampled_from(
        [
            {"type": "boolean"},
            {"type": "null"},
            {"type": ["boolean", "null"]},
            {"type": "string", "pattern": "^[a-c]{2,4}-[0-9]$"},
            {"type": "string", "format": "date"},
            {"type": "integer", "multipleOf": 7, "minimum": 0, "maximum": 99},
        ]
    ),
    st.lists(names | st.integers(-9, 9) | st.none(), min_size=1, max_size=4).map(
        lambda values: {"enum": values}
    ),
)


def _object(properties: dict[str, Schema], wanted: int, open_: bool) -> Schema:
    required = [name for place, name in enumerate(properties) if wanted >> place & 1]
    return {
        "type": "object",
        "properties": properties,
        "required": required,
        "additionalProperties": {"type": "boolean"} if open_ else False,
    }


def _deeper(inner: st.SearchStrategy[Schema]) -> st.SearchStrategy[Schema]:
    return st.one_of(
        st.builds(
            _object, st.dictionaries(names, inner, max_size=4), st.integers(0, 15), st.booleans()
        ),
        st.builds(
            lambda items, least, more: {
                "type": "array",
                "items": items,
                "minItems": least,
                "maxItems": least + more,
            },
            inner,
            st.integers(0, 2),
            st.integers(0, 2),
        ),
        st.lists(inner, min_size=1, max_size=3).map(lambda some: {"anyOf": some}),
    )


schemas = st.recursive(leaves, _deeper, max_leaves=8)
