"""Reads what people type and save: text files, lists and durations.

The same request comes with other bytes from an editor on Windows, a spreadsheet or a web page. These modules
undo such differences for everything but keys and values, which stay exactly as they are.
"""
