"""A build script runs one seed of the simulator, and acts on its exit status."""

import subprocess
import sys

finished = subprocess.run([sys.executable, "-m", "raft.testing", "--seed", "1"], stdout=subprocess.PIPE)
print("exit status", finished.returncode, "no violation:", b"no violation" in finished.stdout)
