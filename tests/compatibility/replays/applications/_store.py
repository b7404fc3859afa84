"""How the applications reach the store."""

import os
import subprocess
import sys

ENDPOINTS = os.environ["QUORUMLOG_ENDPOINTS"]


def quorumlog(*arguments, stdin=""):
    """Run a command, print its exit status, and return its output."""
    command = [sys.executable, "-m", "quorumlog", "--timeout", "60", *arguments]
    finished = subprocess.run(command, input=stdin, stdout=subprocess.PIPE, text=True)
    print(f"{arguments[0]}: exit status {finished.returncode}")
    return finished.stdout
