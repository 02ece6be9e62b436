"""The agent of the README."""

from hypha_cluster import agent
from hypha_cluster.pydantic_ai import HyphaDurability
from pydantic_ai import Agent

clerk = Agent("test", name="clerk", capabilities=[HyphaDurability()])  # Use your own model and tools.

@agent(durable=True)
async def support(message: str) -> str:
    return (await clerk.run(message)).output
