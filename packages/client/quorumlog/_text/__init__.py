"""Reads what people type and save, and escapes what they are shown. The server uses this, too.

The same request comes with other bytes from an editor on Windows, a spreadsheet or a web page. These modules
undo such differences for everything but keys and values, which stay exactly as they are.
"""
