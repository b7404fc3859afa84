"""The consumer. `loop.py` drives it: `inbox.py` stores records, and `handlers.py` runs their function."""

from .loop import Consumer as Consumer
