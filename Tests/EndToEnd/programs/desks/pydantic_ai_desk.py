"""The refund desk and the chat in Pydantic AI."""

from desk_tools import INSTRUCTIONS, Turn, lookup, notify, refund
from hypha_cluster import agent
from hypha_cluster.pydantic_ai import HyphaDurability
from pydantic_ai import Agent, BinaryContent, Tool
from pydantic_ai.models.openai import OpenAIChatModel

model = OpenAIChatModel("m")
support = Agent(model, name="support", instructions=INSTRUCTIONS, tools=[lookup, refund, notify], capabilities=[HyphaDurability()])
careful_support = Agent(model, name="support", instructions=INSTRUCTIONS,
                        tools=[lookup, refund, Tool(notify, requires_approval=True)], capabilities=[HyphaDurability()])
adviser = Agent(model, name="adviser", capabilities=[HyphaDurability(store_conversations=True)])


@agent(durable=True)
async def desk(prompt: str) -> str:
    return (await support.run(prompt)).output


@agent(durable=True)
async def careful_desk(prompt: str) -> str:
    return (await careful_support.run(prompt)).output


@agent(durable=True)
async def chat(turn: Turn) -> str:
    prompt = [turn.text, BinaryContent(turn.image, media_type="image/png")] if turn.image else turn.text
    return (await adviser.run(prompt, conversation_id=turn.conversation)).output
