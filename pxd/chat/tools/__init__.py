"""Tool calls: learns their format from a chat template, constrains them with a grammar, and parses
them from the output.
"""
