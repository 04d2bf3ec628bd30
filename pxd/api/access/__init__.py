"""Decides who may call which route and model: authentication, quotas, sharing, and checks of hosts
and origins.
"""
