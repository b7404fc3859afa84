"""All inspection of frames, closures, source code, the garbage collector and asyncio's internals."""
