"""Has pydantic-ai fill a schema, for which it offers a tool."""

import sys

from pydantic import BaseModel
from pydantic_ai import Agent
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider


class Person(BaseModel):
    name: str
    age: int


url, model, task = sys.argv[1:]
provider = OpenAIProvider(base_url=f"{url}/v1", api_key="none")
agent = Agent(OpenAIChatModel(model, provider=provider), output_type=Person)
print(agent.run_sync(task).output.model_dump_json())
