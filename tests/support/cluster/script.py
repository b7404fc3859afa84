"""cluster.sh with a directory and ports of its own."""

import os
import subprocess
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]


@dataclass
class Script:
    """The directory and ports of one cluster, and cluster.sh with these settings."""

    directory: Path
    port: int

    def environment(self, more: dict[str, str]) -> dict[str, str]:
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("QUORUMLOG_")}
        own = {"QUORUMLOG_CLUSTER_DIR": str(self.directory), "QUORUMLOG_CLUSTER_PORT": str(self.port)}
        return inherited | own | more

    def run(self, *arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [ROOT / "cluster.sh", *arguments],
            env=self.environment(environment),
            capture_output=True,
            text=True,
            timeout=600,  # only for the case that it hangs
        )

    def ok(self, *arguments: str, **environment: str) -> str:
        done = self.run(*arguments, **environment)
        assert done.returncode == 0, f"{arguments}: exit status {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout

    def refused(self, *arguments: str, status: int = 1, **environment: str) -> str:
        """Run a command that must fail, and return its single line of error output."""
        done = self.run(*arguments, **environment)
        assert done.returncode == status, f"{arguments}: {done.returncode}\n{done.stdout}{done.stderr}"
        assert done.stderr.startswith("cluster.sh: ")
        assert "unbound variable" not in done.stderr
        return done.stderr

    def table(self) -> dict[str, dict[str, str]]:
        """Run `status`, and return {node: {column: value}}. Any exit status is accepted."""
        return table_of(self.run("status").stdout)

    def column(self, name: str) -> list[str]:
        return [row[name] for row in self.table().values()]

    def leader(self) -> int:
        return next(int(name[1:]) for name, row in self.table().items() if row["ROLE"] == "leader")

    def pretend(self, pid: int, started: int, size: int = 3) -> None:
        """Write the files of a cluster whose node 1 is the given process."""
        (self.directory / "n1").mkdir(parents=True)
        (self.directory / "cluster").write_text(f"size={size}\nport={self.port}\ntoken=0123456789abcdef\n")
        (self.directory / "n1" / "pid").write_text(f"{pid} {started}\n")


def table_of(printed: str) -> dict[str, dict[str, str]]:
    """Return {node: {column: value}} of the table that `status` and `start` print last."""
    header, *rows = (line.split() for line in printed[printed.index("NODE ") :].splitlines())
    return {row[0]: dict(zip(header, row, strict=True)) for row in rows}


def started_at(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()[19])
