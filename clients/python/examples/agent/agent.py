"""The agent of docs/getting-started/agent.md. `agent.py RUN` appends its input word by word, like a language model."""

import asyncio
import re
import sys
from collections.abc import AsyncIterator

import millrace


async def generate() -> AsyncIterator[str]:
    """Replace this with the streaming call of your model."""
    while line := await asyncio.to_thread(sys.stdin.readline):
        for word in re.findall(r"\S+\s*|\s+", line):
            await asyncio.sleep(0.05)
            yield word


async def main(run: str) -> None:
    async with millrace.Client() as client:
        stream = client.basin("agent-demo").stream(f"runs/{run}")
        await stream.ensure(millrace.StreamConfig(retention=86400, delete_on_empty=3600))
        async with stream.producer(match_seq_num=0) as producer:
            async for word in generate():
                await producer.send(word)
            await producer.send(millrace.Record(headers={"status": "finished"}))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
