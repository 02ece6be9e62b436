"""A replacement for the refund desk's agent `write`: a LangGraph graph that drafts a reply and then shortens it.

Delete `write` from steps.py, save this file beside it, and import `write` from here.
"""

from typing import TypedDict

from hypha_cluster import agent
from hypha_cluster.langgraph import durable
from langchain_openai import ChatOpenAI
from langgraph.graph import START, StateGraph

from steps import Brief, Draft

model = ChatOpenAI(model="default", max_completion_tokens=80)


class State(TypedDict):
    brief: Brief
    text: str


def draft(state: State) -> dict[str, str]:
    brief = state["brief"]
    prompt = f"Tell a customer that we will refund ${brief.amount:.2f} for order {brief.order}. {brief.feedback}"
    return {"text": model.invoke(prompt).text}


async def shorten(state: State) -> dict[str, str]:
    return {"text": (await model.ainvoke(f"Shorten this: {state['text']} {state['brief'].feedback}")).text}


graph = durable(StateGraph(State).add_sequence([draft, shorten]).add_edge(START, "draft").compile())


@agent
async def write(brief: Brief) -> Draft:
    state = await graph.ainvoke({"brief": brief, "text": ""})
    return Draft(brief, state["text"])
