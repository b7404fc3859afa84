"""The web page for operators. It uses only the /v1/ API. `static/page.js` explains its modules."""

from pathlib import Path
from typing import Final, NamedTuple

_STATIC: Final = Path(__file__).parent / "static"

_MEDIA_TYPES: Final = {".html": "text/html", ".css": "text/css", ".js": "text/javascript"}

HEADERS: Final = {
    # Load nothing from other servers, and run only these files, so that a script injected through a
    # transaction id cannot execute.
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
    "img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
}


class File(NamedTuple):
    body: bytes
    media_type: str


def files(directory: Path = _STATIC) -> dict[str, File]:
    """Return the page's files, keyed by URL path. Serve them with `HEADERS`."""
    return {
        f"/{file.name}".removesuffix("index.html"): File(file.read_bytes(), f"{media_type}; charset=utf-8")
        for file in directory.iterdir()
        if (media_type := _MEDIA_TYPES.get(file.suffix))
    }
