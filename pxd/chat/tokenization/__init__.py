"""Converts between text and tokens, and manages the child processes that run tokenizers and chat
templates.
"""
