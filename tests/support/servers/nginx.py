"""nginx as a reverse proxy on loopback."""

import socket

from tests.support.ports import free_port
from tests.support.servers.process import Process, find


class Nginx(Process):
    """Passes all requests to `upstream`. Apart from its files and `directives`, it has its defaults."""

    program = find("nginx")

    def __init__(self, upstream: str, directives: str = "") -> None:
        self._port = free_port()
        self.url = f"http://127.0.0.1:{self._port}"
        self._location = f"location / {{ proxy_pass {upstream}; {directives} }}"
        super().__init__()

    def _create(self) -> None:
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        temporary = "".join(f"{kind}_temp_path {self.directory}/temp; " for kind in kinds)
        (self.directory / "nginx.conf").write_text(
            f"daemon off; master_process off; pid {self.directory}/pid; events {{}}\n"
            f"http {{ access_log off; {temporary}\n"
            f"server {{ listen 127.0.0.1:{self._port}; {self._location} }} }}\n"
        )

    def _command(self) -> list[str]:
        return [str(self.program), "-e", "stderr", "-c", f"{self.directory}/nginx.conf"]

    def _probe(self) -> None:
        socket.create_connection(("127.0.0.1", self._port)).close()
