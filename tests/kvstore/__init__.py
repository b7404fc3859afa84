"""Tests of the store, in folders like those of kvstore/.

Shared by the tests:

    helpers.py, files.py, transfer.py     requests, files and transfers of a store
    replicas.py, rpc.py                   a server with a stand-in for the log, and a client for it
    model.py                              a naive reference model of the store
    strategies.py, random_requests.py     random requests: for property tests, and for long histories
    limits.py                             lowered limits, so that small data takes the paths for large data
    differential.py                       several stores that apply one random log
"""
