"""Calls tools with the unmodified `mcp` client, which validates each result against the tool's output schema.

Each line of the standard input is a JSON list of calls, which run concurrently. The response is a line with their results.
"""

import asyncio
import json
import sys
from contextlib import AsyncExitStack

import httpx2
from mcp import Client
from mcp.client.streamable_http import streamable_http_client


async def main():
    async with AsyncExitStack() as stack:
        clients = {}

        async def connect(call: dict) -> Client:
            key = json.dumps([call["url"], call["headers"]])
            if key not in clients:
                http = await stack.enter_async_context(httpx2.AsyncClient(headers=call["headers"], timeout=60, trust_env=False))
                clients[key] = await stack.enter_async_context(Client(streamable_http_client(call["url"], http_client=http)))
            return clients[key]

        async def send(client: Client, call: dict) -> dict:
            result = await client.call_tool(call["tool"], call["arguments"], meta=call["meta"])
            return {"failed": result.is_error, "text": result.content[0].text, "data": result.structured_content}

        while line := await asyncio.to_thread(sys.stdin.readline):
            calls = [(await connect(call), call) for call in json.loads(line)]
            print(json.dumps(await asyncio.gather(*(send(*call) for call in calls))), flush=True)


asyncio.run(main())
