"""Secrets with which calls are signed."""

from base64 import b64encode

SECRET, OTHER = (f"whsec_{b64encode(bytes(range(first, first + 32))).decode()}" for first in (0, 32))
