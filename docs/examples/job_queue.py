"""A queue of jobs on three machines, or in three terminals. Type `add JOB` or `take`.

python job_queue.py data/1 1 127.0.0.1:7001 127.0.0.1:7002 127.0.0.1:7003    # the first time
python job_queue.py data/1                                                   # from then on
"""

import asyncio
import signal
import sys

import raft


def apply(jobs: raft.Rows, command: list[str]) -> str:
    match command:
        case ["add", job]:
            jobs["added"] = number = jobs.get("added", 0) + 1
            jobs[f"waiting/{number:012}"] = job
            return f"added job {number}"
        case ["take"]:
            for key, _ in jobs.scan("waiting/"):  # the oldest comes first
                return jobs.pop(key)
            return "nothing to do"
        case _:
            raise raft.Refused("type `add JOB` or `take`")


async def main(directory: str, node_id: str = "0", *addresses: str) -> None:
    members = raft.members_at(*addresses)
    config = raft.NodeConfig(data_dir=directory, node_id=int(node_id), members=members)
    node = await raft.Node.start(config, raft.RowMachine(apply))
    while line := await asyncio.to_thread(sys.stdin.readline):
        try:
            print(await node.propose(line.strip().split(" ", 1)), flush=True)
        except raft.RaftError as error:
            print(error, flush=True)
    await node.stop()


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C is like a crash: nothing is lost
    asyncio.run(main(*sys.argv[1:]))
