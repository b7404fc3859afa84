"""`quorumlog check-deploy` prepares Django and Flask, for the import and for code outside steps."""

import json
import os
import subprocess
import sys

import pytest

from tests.library.workflows.serving import coordinator_in_thread

pytestmark = pytest.mark.slow

FILES = {
    "site_settings.py": "INSTALLED_APPS = ['django.contrib.contenttypes']\n",
    "web.py": "import flask\napp = flask.Flask(__name__)\napp.config['MESSAGE'] = 'paid'\n",
    "shop.py": """
import flask
from django.contrib.contenttypes.models import ContentType
from quorumlog.workflows import SyncWorkflows

flows = SyncWorkflows("shop")

def begin():
    pass

@flows.workflow
def order(run):
    message = flask.current_app.config["MESSAGE"]
    run.step(begin)
    open("recorded", "w").close()
    run.receive(message)
""",
    "old_release.py": """
import os, time, django, web
django.setup()
from shop import flows, order

with web.app.app_context(), flows:
    order.start("order-1")
    while not os.path.exists("recorded"):
        time.sleep(0.01)
""",
}


def test_a_service_with_models_and_an_application(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    with coordinator_in_thread() as url:
        variables = {
            "QUORUMLOG_COORDINATOR": url,
            "DJANGO_SETTINGS_MODULE": "site_settings",
            "FLASK_APP": "web",
        }
        options = {"cwd": tmp_path, "env": os.environ | variables, "timeout": 60}
        subprocess.run([sys.executable, "old_release.py"], check=True, **options)
        command = [sys.executable, "-m", "quorumlog", "check-deploy", "shop:flows", "--json"]
        done = subprocess.run(command, capture_output=True, check=False, **options)
    assert done.returncode == 0, done
    assert json.loads(done.stdout)["counts"]["passed"] == 1
