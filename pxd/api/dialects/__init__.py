"""The client APIs that pxd speaks, such as OpenAI's, Anthropic's and Ollama's.

Each dialect parses its requests into an `ApiRequest` and formats the output; see `base`.
"""
