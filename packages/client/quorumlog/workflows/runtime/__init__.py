"""What workflows run on: the clock, threads, the background event loop and concurrency slots."""
