"""The files of the web UI. They hold no secret, and are all that is served without a token."""

from pathlib import Path

from aiohttp import web

FOLDER = Path(__file__).parent.parent / "web"
FILES = {f"/{file.name}": file for file in FOLDER.iterdir()} | {"/": FOLDER / "index.html"}
TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript"}
HEADERS = {
    # This forbids foreign resources, inline scripts and styles, and framing.
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self';"
    " img-src 'self' data:; connect-src 'self'; base-uri 'none'; form-action 'none';"
    " frame-ancestors 'none'",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-cache",  # after an upgrade browsers get the new files
}


def is_requested(request: web.Request) -> bool:
    """Return whether the request is a GET of one of the files."""
    return request.method == "GET" and request.path in FILES


async def send(request: web.Request) -> web.Response:
    """Send a file in one piece: a connection without a token may be closed at any moment."""
    path = FILES[request.path]
    return web.Response(
        body=path.read_bytes(), content_type=TYPES[path.suffix], charset="utf-8", headers=HEADERS
    )
