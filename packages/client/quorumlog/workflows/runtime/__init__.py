"""The runtime for workflows: the clock, concurrency slots, and threads for blocking code.

The engine always runs on an event loop, which `background.py` provides to programs without one. A blocking
workflow has its own thread (`workflow_threads.py`), and blocking steps share a thread pool.
"""
