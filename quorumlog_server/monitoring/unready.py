"""Answers probes while a member starts, shuts down, or has stopped serving."""

from __future__ import annotations

import json
from http import HTTPStatus
from typing import Final

from ngrpc.http_server.messages import JSON, Request, Response, text_response

UNREADY_REASON: Final = "this member is starting or stopping"


async def answer_unready(request: Request, reason: str = UNREADY_REASON) -> Response:
    """Answer that the member is alive, and does not serve for `reason`.

    A start may take minutes: the member replays a long log, migrates an old state, or
    gets a lost state from another member. A supervisor that restarted it meanwhile would make it start over.
    """
    if request.path == "/livez" or request.path.startswith("/livez/"):
        return text_response(HTTPStatus.OK, "ok\n")
    if request.path != "/health":
        return text_response(HTTPStatus.SERVICE_UNAVAILABLE, f"{reason}\n")
    if request.parameters().get("serializable", ("",))[0] == "true":
        return text_response(HTTPStatus.OK, health_json("true", ""), JSON)
    return text_response(HTTPStatus.SERVICE_UNAVAILABLE, health_json("false", reason), JSON)


def health_json(health: str, reason: str) -> str:
    """Return the body of /health."""
    return json.dumps({"health": health, "reason": reason}, separators=(",", ":"))
