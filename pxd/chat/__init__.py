"""Turns chats into token ids, and output tokens into text, reasoning and tool calls.

Tokenizers, chat templates, image preprocessing and grammars for structured output belong here.
"""
