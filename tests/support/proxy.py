"""A real nginx on loopback."""

import os
import socket
import subprocess
import tempfile
import unittest
from pathlib import Path

from ports import free_port

from node import eventually

NGINX = os.environ.get("NGINX", "nginx")


def listens(port: int) -> bool:
    with socket.socket() as connection:
        return connection.connect_ex(("127.0.0.1", port)) == 0


def start_nginx(test: unittest.TestCase, locations: str) -> int:
    """Returns the port of a server with these `location` blocks, which runs until the test ends."""
    folder = Path(test.enterContext(tempfile.TemporaryDirectory(prefix="starling-nginx-")))
    folder.chmod(0o755)
    port = free_port()
    parts = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    (folder / "nginx.conf").write_text(f"""
        daemon off;
        pid {folder}/pid;
        events {{}}
        http {{
            access_log off;
            {" ".join(f"{part}_temp_path {folder}/{part};" for part in parts)}
            server {{
                listen 127.0.0.1:{port};
                {locations}
            }}
        }}
    """)
    # nginx would read a list of sockets from the variable NGINX.
    nginx = subprocess.Popen([NGINX, "-e", "stderr", "-c", folder / "nginx.conf"], env={})
    test.addCleanup(nginx.wait)
    test.addCleanup(nginx.terminate)
    eventually("nginx listens", lambda: listens(port))
    return port
