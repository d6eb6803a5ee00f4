"""The web UI: files of this package, served as they are. They hold no secret."""

from pathlib import Path

from aiohttp import web

FOLDER = Path(__file__).parent / "static"
FILES = {f"/{path.name}": path for path in FOLDER.iterdir()} | {"/": FOLDER / "index.html"}
TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript"}
HEADERS = {
    # Nothing from outside, no inline script or style, in nobody's frame.
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self';"
    " img-src 'self' data:; connect-src 'self'; base-uri 'none'; form-action 'none';"
    " frame-ancestors 'none'",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",  # after an upgrade browsers get the new files
}


def routes() -> list[web.RouteDef]:
    """Return the routes of the web UI."""
    return [web.get(path, show) for path in FILES]


async def show(request: web.Request) -> web.Response:
    """Send a file in one piece: a connection without a token may be closed at any moment."""
    path = FILES[request.path]
    kind = TYPES[path.suffix]
    return web.Response(body=path.read_bytes(), content_type=kind, charset="utf-8", headers=HEADERS)
