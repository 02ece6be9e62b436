"""The refund desk in LangGraph."""

import base64

from desk_tools import INSTRUCTIONS, Turn, lookup, notify, refund
from hypha_cluster import agent
from hypha_cluster.langgraph import durable
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_openai import ChatOpenAI

model, tools = ChatOpenAI(model="m"), [lookup, refund, notify]
review = HumanInTheLoopMiddleware({"notify": True})
support = durable(create_agent(model, tools, system_prompt=INSTRUCTIONS, name="support"))
careful = durable(create_agent(model, tools, system_prompt=INSTRUCTIONS, name="careful", middleware=[review]))
companion = durable(create_agent(model, name="companion"))


@agent(durable=True)
async def desk(prompt: str) -> str:
    return (await support.ainvoke({"messages": [("user", prompt)]}))["messages"][-1].text


@agent(durable=True)
async def careful_desk(prompt: str) -> str:
    return (await careful.ainvoke({"messages": [("user", prompt)]}))["messages"][-1].text


@agent(durable=True)
async def chat(turn: Turn) -> str:
    content = turn.text
    if turn.image:
        url = f"data:image/png;base64,{base64.b64encode(turn.image).decode()}"
        content = [{"type": "text", "text": turn.text}, {"type": "image_url", "image_url": {"url": url}}]
    state = await companion.ainvoke({"messages": [("user", content)]}, {"configurable": {"thread_id": turn.conversation}})
    return state["messages"][-1].text
