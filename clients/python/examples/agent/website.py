"""The web server of docs/getting-started/agent.md. It serves the page and signs tokens, but carries no records."""

import argparse
import os
import pathlib
import time

import jwt
from aiohttp import web

TOKEN_SECONDS = 300

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--port", type=int, default=8000)
arguments = parser.parse_args()
private_key = pathlib.Path("website.key").read_text()
routes = web.RouteTableDef()


@routes.get("/runs/{run:.+}")
async def page(_: web.Request) -> web.Response:
    html = pathlib.Path(__file__).with_name("run.html").read_text()
    return web.Response(text=html.replace("$ENDPOINTS", os.environ["S2_ACCOUNT_ENDPOINT"]), content_type="text/html")


@routes.post("/runs/{run:.+}/token")
async def token(request: web.Request) -> web.Response:
    # A real application checks here that the signed-in user may see this run.
    stream = f"runs/{request.match_info['run']}"
    scope = {"basins": {"exact": "agent-demo"}, "streams": {"exact": stream}, "ops": ["read"]}
    now = int(time.time())
    claims = {"iss": "website", "aud": "agent-demo", "sub": "visitor", "iat": now, "exp": now + TOKEN_SECONDS}
    return web.Response(text=jwt.encode(claims | {"millrace_scope": scope}, private_key, algorithm="EdDSA"))


routes.static("/client", "node_modules/@millrace/client/dist")
application = web.Application()
application.add_routes(routes)
web.run_app(application, host="127.0.0.1", port=arguments.port)
