"""A cron job runs under a lock, takes a backup, and acts on exit statuses."""

from pathlib import Path

from tests.compatibility.replays.applications._store import quorumlog

for status in (7, 0):
    print(quorumlog("lock", "cron", "--", "sh", "-c", f"echo ran >> effects; exit {status}"))
quorumlog("snapshot", "save", "backup")
quorumlog("snapshot", "restore", "backup", "--data-dir", "restored")
print(quorumlog("put", "cron-result", "ok", "--lease", "7"))
print(Path("effects").read_text().split(), Path("restored").is_dir())
