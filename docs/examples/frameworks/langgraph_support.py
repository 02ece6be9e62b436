"""The agent of docs/guides/langgraph.md."""

from hypha_cluster import AsyncTask, agent
from hypha_cluster.langgraph import durable
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware


def lookup(order: str) -> str:
    """Returns the status of an order."""
    return f"{order} was lost in the mail"


def refund(order: str) -> str:
    """Refunds an order."""
    return f"{order} is refunded"


graph = create_agent("openai:default", [lookup, refund], name="support")

graph = durable(graph)


@agent(durable=True)
async def desk(text: str) -> str:
    state = await graph.ainvoke({"messages": [("user", text)]})
    return state["messages"][-1].text


@agent(durable=True)
async def chat(text: str, task: AsyncTask) -> str:
    config = {"configurable": {"thread_id": task.conversation_id}}
    state = await graph.ainvoke({"messages": [("user", text)]}, config)
    return state["messages"][-1].text


review = HumanInTheLoopMiddleware({"refund": True})
careful = durable(create_agent("openai:default", [lookup, refund], middleware=[review]))


@agent(durable=True)
async def careful_desk(text: str) -> str:
    state = await careful.ainvoke({"messages": [("user", text)]})
    return state["messages"][-1].text
