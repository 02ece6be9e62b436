"""The agent loop of a framework, with only Hypha's MCP tools: `python framework_agents.py FRAMEWORK URL TOKEN`.

OPENAI_BASE_URL names the model's server. The program prints the agent's final response.
"""

import asyncio
import sys

TASK = "Choose an approach for dates, report how it went, and tell the chat lab."
MODEL = "gpt-4o"


def crewai(url: str, headers: dict[str, str]) -> str:
    from crewai import Agent, Crew, Task
    from crewai.mcp import MCPServerHTTP

    agent = Agent(role="Parser", goal="Parse dates", backstory="", llm=MODEL, mcps=[MCPServerHTTP(url=url, headers=headers)])
    return Crew(agents=[agent], tasks=[Task(description=TASK, expected_output="A sentence", agent=agent)]).kickoff().raw


async def autogen(url: str, headers: dict[str, str]) -> str:
    from autogen_agentchat.agents import AssistantAgent
    from autogen_ext.models.openai import OpenAIChatCompletionClient
    from autogen_ext.tools.mcp import StreamableHttpServerParams, mcp_server_tools

    tools = await mcp_server_tools(StreamableHttpServerParams(url=url, headers=headers))
    agent = AssistantAgent("parser", OpenAIChatCompletionClient(model=MODEL), tools=tools, max_tool_iterations=20)
    return (await agent.run(task=TASK)).messages[-1].content


async def agent_framework(url: str, headers: dict[str, str]) -> str:
    from agent_framework import Agent, MCPStreamableHTTPTool
    from agent_framework.openai import OpenAIChatCompletionClient

    tools = MCPStreamableHTTPTool("hypha", url, static_headers=headers, load_prompts=False)
    async with Agent(OpenAIChatCompletionClient(model=MODEL), tools=tools) as agent:
        return (await agent.run(TASK)).text


if __name__ == "__main__":
    framework, url, token = sys.argv[1:]
    response = {"crewai": crewai, "autogen": autogen, "agent-framework": agent_framework}[framework](
        f"{url}/mcp", {"Authorization": f"Bearer {token}"})
    print(response if isinstance(response, str) else asyncio.run(response))
