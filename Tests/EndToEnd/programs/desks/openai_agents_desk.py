"""The support desk of desk_tools.py in the OpenAI Agents SDK."""

import base64

from agents import function_tool, set_default_openai_api, set_tracing_disabled
from desk_tools import INSTRUCTIONS, Turn, lookup, notify, refund
from hypha_cluster import agent
from hypha_cluster.openai_agents import Agent, HyphaSession, Runner

set_default_openai_api("chat_completions")
set_tracing_disabled(True)

tools = [function_tool(it, failure_error_function=None) for it in (lookup, refund, notify)]
support = Agent(name="support", instructions=INSTRUCTIONS, model="m", tools=tools)
careful = support.clone(tools=[*tools[:2], function_tool(notify, failure_error_function=None, needs_approval=True)])
assistant = support.clone(tools=[])


@agent(durable=True)
async def desk(prompt: str) -> str:
    return (await Runner.run(support, prompt)).final_output


@agent(durable=True)
async def careful_desk(prompt: str) -> str:
    return (await Runner.run(careful, prompt)).final_output


@agent(durable=True)
async def chat(turn: Turn) -> str:
    content = turn.text
    if turn.image:
        url = f"data:image/png;base64,{base64.b64encode(turn.image).decode()}"
        content = [{"type": "input_text", "text": turn.text}, {"type": "input_image", "image_url": url}]
    result = await Runner.run(assistant, [{"role": "user", "content": content}], session=HyphaSession(turn.conversation))
    return result.final_output
