"""A real nginx, which passes on a public host name and adds the same request id to every request."""

import asyncio
import shutil
import socket
from contextlib import asynccontextmanager

from tests.support.waiting import until

CONFIG = """
daemon off;
master_process off;
pid nginx.pid;
events {{}}
http {{
  access_log off;
  client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi; scgi_temp_path scgi;
  uwsgi_temp_path uwsgi;
  server {{
    listen 127.0.0.1:{port};
    location / {{
      proxy_pass {upstream};
      proxy_set_header Host llm.example;
      proxy_set_header X-Request-Id "edge-1/Xk3pQ9aBcD#42";
    }}
  }}
}}
"""


def find_nginx():
    if (program := shutil.which("nginx") or shutil.which("nginx", path="/usr/sbin")) is None:
        raise SystemExit("nginx is not installed; on Debian, run `apt-get install nginx-light`")
    return program


@asynccontextmanager
async def nginx(upstream, folder):
    """Yield its URL."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    (folder / "nginx.conf").write_text(CONFIG.format(port=port, upstream=upstream))
    process = await asyncio.create_subprocess_exec(find_nginx(), "-p", folder, "-c", "nginx.conf", "-e", "stderr")
    try:
        await until((folder / "nginx.pid").exists, "nginx to listen")
        yield f"http://127.0.0.1:{port}"
    finally:
        process.terminate()
        await process.wait()
