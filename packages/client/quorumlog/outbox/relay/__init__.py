"""The relay. `loop.py` drives it: `poller.py` claims messages, and `delivery.py` attempts them."""

from .loop import Relay as Relay
