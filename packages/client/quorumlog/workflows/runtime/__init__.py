"""What workflows run on: the clock, concurrency slots, and the threads of blocking code.

The engine always runs on an event loop, which `background.py` provides to programs without one. A blocking
workflow has its own thread (`workflow_threads.py`), and blocking steps share a thread pool.
"""
