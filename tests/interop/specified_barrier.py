"""The barrier that docs/reference/participants.md specifies. It runs the page's own statements."""

import json
import re
import time
from contextlib import closing, contextmanager

from quorumlog import Refused
from tests.support import ROOT
from tests.support.servers import Postgres

PAGE = (ROOT / "docs/reference/participants.md").read_text("utf-8")
TABLE = re.search(r"```sql\n(CREATE TABLE.*?)\n```", PAGE, re.DOTALL)[1]
MYSQL_OPTIONS = re.search(r"append `(ENGINE.*?)`", PAGE)[1]
_STATEMENTS = re.findall(r"^-- (\w+)(?:, on (\w+))?\n(.*?);\n(?=\n|```)", PAGE, re.DOTALL | re.MULTILINE)

_ROWS = {"compensate": ["action", "compensate"], "cancel": ["try", "confirm", "cancel"]}
_OPPOSITE = {"confirm": "cancel", "cancel": "confirm"}
_UNDONE_BY = {"action": "compensate", "try": "cancel"}


class Session:
    """A connection for one request."""

    def __init__(self, cursor, dialect, query):
        self.cursor, self._query = cursor, query
        self.statements = {name: sql.split(";\n") for name, of, sql in _STATEMENTS if of in ("", dialect)}

    def run(self, name, **values):
        """Run the statements that the page has under this name. Return whether the last affected a row."""
        values = {**self._query, "now": int(time.time()), **values}
        values["name"] = f"{values['gid']}-{values['branch_id']}"
        for sql in self.statements[name]:
            self.cursor.execute(re.sub(r":(\w+)", r"%(\1)s", sql), values)
        return self.cursor.rowcount == 1

    def read(self):
        """Return the reason and the answer of each row."""
        self.run("read")
        rows = self.cursor.fetchall()
        return {op: reason for op, reason, _ in rows}, {op: json.loads(answer) for op, _, answer in rows}

    def end(self, statement, status, content=None):
        self.cursor.execute(statement)
        return status, content if status == 200 else {"message": content}


class SpecifiedBarrier:
    """Each method returns the status and the content of its response. An exception stands for 500."""

    def __init__(self, server):
        self._server = server
        self._dialect = "PostgreSQL" if isinstance(server, Postgres) else "MySQL"
        self.table = TABLE if self._dialect == "PostgreSQL" else f"{TABLE} {MYSQL_OPTIONS}"
        server.execute(self.table)

    @contextmanager
    def _session(self, query):
        with closing(self._server.connect()) as connection:
            if self._dialect == "PostgreSQL":
                from psycopg import ClientCursor  # it quotes the name of a prepared transaction

                connection.autocommit, connection.cursor_factory = True, ClientCursor
            else:
                connection.autocommit(True)
            yield Session(connection.cursor(), self._dialect, query)

    def call(self, query, work):
        op = query["op"]
        with self._session(query) as session:
            session.run("begin")
            *_, is_new = [session.run("insert", op=row, reason=op) for row in _ROWS.get(op, [op])]
            reasons, answers = session.read()
            if op in _OPPOSITE and reasons.get(_OPPOSITE[op]) == _OPPOSITE[op]:
                return session.end("ROLLBACK", 409, "conflicting decision")
            if _UNDONE_BY.get(op) in reasons:
                return session.end("ROLLBACK", 409, f"too late, after {_UNDONE_BY[op]}")
            if not is_new:
                return session.end("ROLLBACK", 409 if reasons[op] == "refused" else 200, answers[op])
            if op == "confirm" and query.get("require_try") != "0" and reasons.get("try") != "try":
                return session.end("ROLLBACK", 409, "lost branch")
            is_action_done = query.get("action_done") == "1"
            if op in _ROWS and not is_action_done and reasons[_ROWS[op][0]] != _ROWS[op][0]:
                return session.end("COMMIT", 200)
            no_record = query.get("quorumlog_no_record")
            if op == "compensate" and no_record and reasons["action"] != "action":
                if reasons["action"] == "refused" or no_record == "skip-01":
                    return session.end("COMMIT", 200)
                if no_record != "run-01":
                    return session.end("ROLLBACK", 409, "unrecorded action (question 01)")
            if op not in _ROWS and is_action_done:
                return session.end("ROLLBACK", 409, "the barrier has no record of this action")
            session.cursor.execute("SAVEPOINT work")
            try:
                result = work(session.cursor)
            except Refused as refusal:
                if not (op == "try" or (op == "action" and query["trans_type"] != "msg")):
                    return session.end("ROLLBACK", 409, str(refusal))
                session.cursor.execute("ROLLBACK TO SAVEPOINT work")
                session.run("update", reason="refused", answer=json.dumps(str(refusal)))
                return session.end("COMMIT", 409, str(refusal))
            session.run("update", reason=op, answer=json.dumps(result))
            return session.end("COMMIT", 200, result)

    def commit_locally(self, gid, work):
        """Run the transaction of a message's sender. Return whether this or an earlier attempt committed."""
        with self._session({"gid": gid, "trans_type": "msg", "branch_id": "00", "op": "msg"}) as session:
            session.run("begin")
            if not session.run("insert", reason="msg"):
                return session.read()[0]["msg"] == "msg"
            work(session.cursor)
            session.cursor.execute("COMMIT")
            return True

    def check_back(self, query):
        with self._session({**query, "branch_id": "00"}) as session:
            session.run("begin")
            session.run("insert", reason="rollback")
            is_done = session.read()[0]["msg"] == "msg"
            return session.end("COMMIT", 200) if is_done else session.end("COMMIT", 409, "not committed")

    def prepare(self, query, work):
        """Run the first phase of an XA branch that is registered."""
        with self._session(query) as session:
            session.statements["begin"][2:] = session.statements.get("start", [])
            session.run("begin")
            if not session.run("insert", reason="action"):
                return 409, {"message": "too late"}
            work(session.cursor)
            session.run("prepare")
            return 200, None

    def decide(self, query):
        op = query["op"]
        with self._session(query) as session:
            try:
                session.run(op)
            except Exception as error:
                if getattr(error, "sqlstate", "") != "42704" and error.args[0] != 1397:
                    raise
            session.run("begin")
            session.run("insert", op="action", reason="lost" if op == "commit" else "rollback")
            reason = session.read()[0]["action"]
            if (reason == "action") == (op == "commit"):
                return session.end("COMMIT", 200)
            return session.end("COMMIT", 409, "lost branch" if reason == "lost" else "conflicting decision")
