"""Processes a request's output: detokenization, stop strings, the reasoning budget and schema
validation.
"""
