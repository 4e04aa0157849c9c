"""The operations that hafwctl and the HTTP API share.

They return typed results, raise HafwError and print nothing. Most of them block, so hafwd runs
them in a worker process.
"""
