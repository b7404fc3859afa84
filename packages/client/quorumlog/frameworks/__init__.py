"""Handlers for aiohttp, Django, FastAPI, Flask and grpcio: participants, check-backs and reservations.

Each is a thin adapter around `quorumlog.responses`. A framework is imported only when it is used.
"""
