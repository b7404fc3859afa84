"""Parsing of user-supplied text and files, and escaping of displayed text. Also used by the server.

The same input has different bytes depending on whether it came from a Windows editor, a spreadsheet or a web
page. These modules normalize such differences in everything except keys and values.
"""
