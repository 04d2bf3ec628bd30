"""Has the ollama package fill a schema."""

import sys

from ollama import Client
from pydantic import BaseModel


class Person(BaseModel):
    name: str
    age: int


url, model, task = sys.argv[1:]
response = Client(url).chat(
    model, [{"role": "user", "content": task}], format=Person.model_json_schema()
)
print(Person.model_validate_json(response.message.content).model_dump_json())
