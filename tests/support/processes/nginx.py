"""A real nginx on loopback, with TLS."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from support.ports import listens
from support.waiting import wait_until

NGINX = Path(sys.prefix, "nginx/usr/sbin/nginx")
CONFIG = """
daemon off; master_process off; pid nginx.pid; events {{}}
http {{
    access_log off; client_body_temp_path temp; proxy_temp_path temp;
    fastcgi_temp_path temp; uwsgi_temp_path temp; scgi_temp_path temp;
    server {{
        listen 127.0.0.1:{port} ssl; ssl_certificate tls.crt; ssl_certificate_key tls.key;
        {guide}
        location /down/ {{ proxy_pass https://unix:/nonexistent:/; }}
    }}
}}
"""
needs_nginx = pytest.mark.skipif(not NGINX.exists(), reason="needs nginx: scripts/setup.sh browser")


@contextmanager
def nginx(directory: Path, port: int, guide: str) -> Iterator[None]:
    """Run nginx with a guide's lines. The directory has its tls.crt and tls.key."""
    (directory / "nginx.conf").write_text(CONFIG.format(port=port, guide=guide))
    with subprocess.Popen([NGINX, "-p", directory, "-e", "stderr", "-c", "nginx.conf"]) as process:
        try:
            wait_until(lambda: listens(port), "nginx listens")
            yield
        finally:
            process.kill()
