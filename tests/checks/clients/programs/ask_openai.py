"""Has the openai package fill a schema."""

import sys

from openai import OpenAI
from pydantic import BaseModel


class Person(BaseModel):
    name: str
    age: int


url, model, task = sys.argv[1:]
response = OpenAI(base_url=f"{url}/v1", api_key="none").chat.completions.parse(
    model=model, messages=[{"role": "user", "content": task}], response_format=Person
)
print(response.choices[0].message.parsed.model_dump_json())
