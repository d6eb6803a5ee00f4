"""The files of the web UI. They hold no secret, and are served without a token."""

from collections.abc import Iterable
from pathlib import Path

from aiohttp import web

FOLDER = Path(__file__).parent.parent / "web"
# From the package node-qrcode-generator. Without it the UI works, but shows no QR codes.
QR_ENCODER = Path("/usr/share/javascript/qrcode-generator/qrcode.js")
# From the package node-diff. Without it, two people's policies must be merged by hand.
DIFF_LIBRARY = Path("/usr/share/nodejs/diff/dist/diff.js")
FILES = {f"/{file.name}": file for file in FOLDER.iterdir()} | {
    "/": FOLDER / "index.html",
    "/qrcode-generator.js": QR_ENCODER,
    "/diff.js": DIFF_LIBRARY,
}
# The owners' page has all its files below one path, so that a proxy can publish only that.
OWNERS_PAGE = "/my/"
FILES |= {
    f"{OWNERS_PAGE}{path[1:]}": file for path, file in FILES.items() if file.suffix != ".html"
}
FILES[OWNERS_PAGE] = FILES.pop("/my.html")
TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript"}
# This forbids foreign resources, inline scripts and styles, and framing.
POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:;"
    " base-uri 'none'; form-action 'none'; frame-ancestors 'none'; connect-src 'self'"
)
HEADERS = {
    # Otherwise a site that has opened this tab could change its address at any later time.
    "Cross-Origin-Opener-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-cache",  # after an upgrade browsers get the new files
}


def is_requested(request: web.Request) -> bool:
    """Return whether the request is a GET of one of the files."""
    return request.method == "GET" and request.path in FILES


async def send(request: web.Request, origins: Iterable[str] = ()) -> web.Response:
    """Send a file in one write: an unauthenticated connection may be closed at any moment.

    ``origins`` are the only other origins to which the page may send requests, to sign in and out.
    """
    path = FILES[request.path]
    headers = HEADERS | {"Content-Security-Policy": " ".join((POLICY, *origins))}
    try:
        body = path.read_bytes()
    except FileNotFoundError:
        return web.Response(status=404, text="this file is not installed\n", headers=headers)
    return web.Response(
        body=body, content_type=TYPES[path.suffix], charset="utf-8", headers=headers
    )
