"""All inspection of frames, closures, source code, the garbage collector and asyncio's private attributes.

Review this package for each new Python version. It imports no other part of the engine, and a style rule
keeps such inspection out of the other parts.
"""
