"""The programs of docs/store/python-client.md, run as one."""

import re
import runpy
from pathlib import Path

import pytest

from tests.support.etcd import running_etcd

PAGE = (Path(__file__).parents[3] / "docs/store/python-client.md").read_text()


def test_the_programs_of_the_page(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    blocks = re.findall(r"^```python\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
    program = tmp_path / "program.py"
    with running_etcd(tmp_path) as etcd:  # its own: other tests would add to the history, or compact it
        program.write_text(re.sub(r'"127\.0\.0\.1:[^"]*"', repr(etcd.endpoint), "\n".join(blocks)))
        runpy.run_path(str(program))["client"].close()
    printed = "b'admin'\nuser/ada admin\nuser/bob guest\n100\n70\nb'send the invoice'\n"
    printed += "['PUT', 'DELETE']\n[b'user/bob']\n"
    printed += "{'config/color': 'red'} is current\n{'config/color': 'blue'} is current\n"
    printed += "True\n"
    printed += "cleaning up\n"
    printed += "10.0.0.7:8080 {'zone': 'a'}\nrequest False no\netcdserver: key is not provided\n"
    assert capsys.readouterr().out == printed
