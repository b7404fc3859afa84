"""How install.sh reads and edits a member's settings. test_deployments.py runs the whole script."""

import re
import subprocess
import sys
import tomllib

import pytest

from tests.support import ROOT

[FUNCTION] = re.findall(r"(?ms)^toml\(\) \{$.*?^END\n\}$", (ROOT / "deploy/install.sh").read_text())
REST = '# initial-cluster-state = "new"\ninitial-cluster-token = "t" # kept\n'
SPELLINGS = [
    'name = "n1"\ninitial-cluster-state = "new"\ninitial-cluster = [\n    "n1=a",\n]\n',
    "name = 'n1'\ninitial-cluster-state = 'new'\ninitial-cluster = 'n1=a'\n",
    '  "name"="n1" # first\n\t"initial-cluster-state"="""\nnew"""\ninitial-cluster = [ # ]\n"n1=a"]\n',
    '\ufeffname = "n1"\r\ninitial-cluster-state = "new"\r\ninitial-cluster = ["n1=a"]\r\n',
    'name = "n1"\n',
]


def toml(*arguments):
    command = ["bash", "-c", f'python=$0; {FUNCTION}; toml "$@"', sys.executable, *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("text", SPELLINGS)
def test_any_spelling_is_read_and_loses_its_permission_to_found(tmp_path, text):
    (path := tmp_path / "host.toml").write_text(text + REST)
    (other := tmp_path / "folder.toml").write_text("initial-cluster = ['n1=b', 'n2=c']")
    assert toml("get", path, "name", "absent", "initial-cluster-token").stdout == "n1\n\nt\n"
    expected = tomllib.loads(text.lstrip("\ufeff") + REST) | {"initial-cluster-state": "existing"}
    assert tomllib.loads(toml("edit", path).stdout) == expected
    restored = toml("edit", path, other).stdout
    assert tomllib.loads(restored) == expected | {"initial-cluster": ["n1=b", "n2=c"]} and REST in restored


def test_a_damaged_file_is_named(tmp_path):
    (path := tmp_path / "host.toml").write_text("name = n1\n")
    ended = toml("get", path, "name")
    assert ended.returncode == 1 and ended.stderr.startswith(f"{path}: Invalid value (at line 1")
