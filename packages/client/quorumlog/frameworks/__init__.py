"""Handlers for aiohttp, Django, FastAPI, Flask and grpcio: participants, check-backs and reservations.

Each is a thin adapter around `quorumlog.responses`. A framework is imported only when it is used.

    aiohttp.py, django.py, fastapi.py, flask.py: the public functions, and the view of each framework
    grpc.py          the same for the methods of a grpcio servicer, without reservations
    calls.py         what the views share: one request, and the three ways to answer it
    parameters.py    decides what each parameter of a participant's function gets
    dependencies.py  the same for FastAPI's dependencies, and its other kinds of parameter
    order.py         detects decorators in the wrong order
"""

from .aiohttp import aiohttp_check_back, aiohttp_participant, aiohttp_reservations
from .django import django_check_back, django_participant, django_reservations
from .fastapi import fastapi_check_back, fastapi_participant, fastapi_reservations
from .flask import flask_check_back, flask_participant, flask_reservations
from .grpc import grpc_check_back, grpc_participant, grpc_signature_interceptor, grpc_stop

__all__ = [
    "aiohttp_check_back",
    "aiohttp_participant",
    "aiohttp_reservations",
    "django_check_back",
    "django_participant",
    "django_reservations",
    "fastapi_check_back",
    "fastapi_participant",
    "fastapi_reservations",
    "flask_check_back",
    "flask_participant",
    "flask_reservations",
    "grpc_check_back",
    "grpc_participant",
    "grpc_signature_interceptor",
    "grpc_stop",
]
