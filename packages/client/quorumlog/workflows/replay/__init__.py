"""Replay: matches the entries of a journal with what the function asks for. Nothing here does I/O."""
