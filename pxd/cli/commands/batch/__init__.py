"""The `pxd batch` command, which runs a file of requests in OpenAI's batch format.

The output is a job's only state. `requests_file` and `results_file` read and write the two files,
and `ledger` matches their lines and orders what is left. `job` sends those requests through
`node_client`, as many at once as `window` allows, unless `false_start` finds them all wrong.
"""
