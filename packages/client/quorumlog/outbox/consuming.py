"""The former name of `deduplication.py`."""

from .deduplication import process_once as process_once
