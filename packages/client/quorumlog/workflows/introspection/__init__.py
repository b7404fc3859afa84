"""All inspection of frames, closures, source code, the garbage collector and asyncio's private attributes.

This is the code to check for each new version of Python. It imports no other part of the engine, and a style
rule keeps such inspection out of those.
"""
