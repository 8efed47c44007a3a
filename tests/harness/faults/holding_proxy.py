"""An HTTP proxy in the test's event loop, which holds back chosen appends."""

import asyncio
import json

import aiohttp
from aiohttp import web


class HoldingProxy:
    """Forwards single requests to `target`. `appends` has the bodies of all appends, in the order of their arrival.

    The appends whose indexes are in `held` wait for `release`, and are then forwarded even if their client has left.
    The other entries of their requests wait with them.
    """

    def __init__(self, target, held=()):
        self.appends = []
        self.release = asyncio.Event()
        self._upstream, self._held = target, held
        self._forwarded_count = 0

    async def wait_for_appends(self, count):
        while len(self.appends) < count:
            await asyncio.sleep(0.01)

    async def release_and_wait(self):
        self.release.set()
        while self._forwarded_count < len(self.appends):
            await asyncio.sleep(0.01)

    async def _handle(self, request):
        body = await request.read()
        entries = json.loads(body)["entries"] if request.path == "/v1/appends" else []
        appends = [entry["append"] for entry in entries if "append" in entry]
        first_index = len(self.appends)
        self.appends += appends
        if any(index in self._held for index in range(first_index, len(self.appends))):
            await self.release.wait()
        headers = {name: value for name, value in request.headers.items() if name.lower() != "host"}
        async with aiohttp.request(request.method, self._upstream + request.raw_path, headers=headers, data=body) as up:
            self._forwarded_count += len(appends)
            return web.Response(status=up.status, body=await up.read(), content_type=up.content_type)

    async def __aenter__(self):
        application = web.Application(client_max_size=8 << 20)
        application.router.add_route("*", "/{path:.*}", self._handle)
        self._runner = web.AppRunner(application)
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", 0).start()
        self.target = f"http://127.0.0.1:{self._runner.addresses[0][1]}"
        return self

    async def __aexit__(self, *_):
        self.release.set()
        await self._runner.cleanup()
