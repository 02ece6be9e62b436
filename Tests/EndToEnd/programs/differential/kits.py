"""The same agent in each framework, with and without Hypha, and with the framework's usual way to keep a conversation.

A *script* stands for a model. It receives a list of (role, text), and returns a text or a list of (tool, arguments).
"""

import inspect
import json
import re
import secrets

import agents
import pydantic_ai
from hypha_cluster import openai_agents
from hypha_cluster.langgraph import durable
from hypha_cluster.pydantic_ai import HyphaDurability
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.tools import StructuredTool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command
from openai.types.responses import ResponseFunctionToolCall, ResponseOutputMessage, ResponseOutputText
from pydantic_ai import messages as ai
from pydantic_ai.models.function import FunctionModel

agents.set_tracing_disabled(True)


class Refusal(Exception):
    """The error of a model's provider."""

    def __init__(self, status_code: int):
        super().__init__(f"status {status_code}")
        self.status_code = status_code


def with_ids(calls):
    return [(name, arguments, f"call_{secrets.token_hex(8)}") for name, arguments in calls]


def shortened(history):
    return [(role, re.sub(r"call_\w+", "ID", text[:200])) for role, text in history]


class Kit:
    def __init__(self, world):
        self.world = world

    async def ask(self, script, tools=(), text="Hello.", **options):
        """Runs one turn. `guarded` names the tools that need an approval, and `turns` limits the model's calls."""

        def noted(history):
            self.world.effect("model", shortened(history))
            return script(history)

        def remember(history):
            self.world.outcome.history = shortened(history)
            return "Yes."

        self.world.next_turn = lambda: self.run(remember, (), "Are you there?")
        return await self.run(noted, tools, text, **options)


class PydanticAI(Kit):
    async def run(self, script, tools, text, guarded=(), turns=50, **options):
        async def respond(messages, _):
            roles = {"user-prompt": "user", "tool-return": "tool", "retry-prompt": "tool"}
            parts = [part for message in messages for part in message.parts]
            reply = script([(roles.get(it.part_kind, "assistant"), self.text_of(it)) for it in parts])
            parts = [ai.TextPart(reply)] if isinstance(reply, str) else [ai.ToolCallPart(*it) for it in with_ids(reply)]
            return ai.ModelResponse(parts)

        world, limits = self.world, pydantic_ai.UsageLimits(request_limit=turns)
        tools = [pydantic_ai.Tool(it, requires_approval=it.__name__ in guarded) for it in tools]
        capabilities = [HyphaDurability(store_conversations=True)] if world.is_durable else []
        output_type = [options.get("output_type", str), pydantic_ai.DeferredToolRequests] if guarded else options.get("output_type", str)
        agent = pydantic_ai.Agent(FunctionModel(respond), name="clerk", tools=tools, capabilities=capabilities, output_type=output_type)
        if "validator" in options:
            agent.output_validator(options["validator"])
        run = {"usage_limits": limits, "deps": options.get("context")}
        if world.is_durable:
            return (await agent.run(text, **run)).output
        result = await agent.run(text, message_history=world.storage.get("messages"), **run)
        while isinstance(result.output, pydantic_ai.DeferredToolRequests):
            calls = result.output.approvals
            answers = {it.tool_call_id: await world.approve((it.tool_name, it.args_as_dict())) for it in calls}
            results = pydantic_ai.DeferredToolResults(approvals=answers)
            result = await agent.run(message_history=result.all_messages(), deferred_tool_results=results, **run)
        world.storage["messages"] = result.all_messages()
        return result.output

    @staticmethod
    def text_of(part) -> str:
        if isinstance(part, ai.ToolReturnPart):
            return part.model_response_str()
        return part.tool_name if isinstance(part, ai.ToolCallPart) else str(part.content)


class OpenAIModel(agents.Model):
    def __init__(self, script):
        self.script = script

    async def get_response(self, system_instructions, input, *_, **__):
        def line(item):
            if item.get("type") == "function_call_output":
                return "tool", str(item["output"])
            content = item.get("content", item.get("name"))
            return item.get("role", "assistant"), content if isinstance(content, str) else "".join(it["text"] for it in content)

        reply = self.script([("user", input)] if isinstance(input, str) else [line(it) for it in input])
        if isinstance(reply, str):
            content = [ResponseOutputText(text=reply, type="output_text", annotations=[])]
            output = [ResponseOutputMessage(id=f"msg_{secrets.token_hex(8)}", content=content, role="assistant", status="completed", type="message")]
        else:
            output = [ResponseFunctionToolCall(name=n, arguments=json.dumps(a), call_id=i, type="function_call") for n, a, i in with_ids(reply)]
        return agents.ModelResponse(output=output, usage=agents.Usage(requests=1), response_id=None)

    def stream_response(self, *_, **__):
        raise NotImplementedError


class OpenAIAgents(Kit):
    def agent(self, script, tools=(), name="clerk", **options):
        kit = openai_agents if self.world.is_durable else agents
        return kit.Agent(name=name, model=OpenAIModel(script), tools=list(tools), **options)

    async def run(self, script, tools, text, guarded=(), turns=50, context=None, tool_options=None, **options):
        world = self.world
        tools = [it if isinstance(it, agents.FunctionTool) else agents.function_tool(it, needs_approval=it.__name__ in guarded, **tool_options or {})
                 for it in tools]
        agent = self.agent(script, tools, **options)
        if world.is_durable:
            session = openai_agents.HyphaSession()
            return (await openai_agents.Runner.run(agent, text, session=session, max_turns=turns, context=context)).final_output
        session = world.storage.setdefault("session", agents.SQLiteSession(world.id))
        result = await agents.Runner.run(agent, text, session=session, max_turns=turns, context=context)
        while result.interruptions:
            state = result.to_state()
            for item in result.interruptions:
                (state.approve if await world.approve((item.name, json.loads(item.arguments))) else state.reject)(item)
            result = await agents.Runner.run(agent, state, session=session)
        return result.final_output


def langchain_model(script):
    class Scripted(BaseChatModel):
        _llm_type = "scripted"

        def bind_tools(self, tools, **_):
            return self

        def _generate(self, messages, stop=None, run_manager=None, **_):
            roles = {"human": "user", "ai": "assistant"}
            reply = script([(roles.get(it.type, it.type), str(it.content)) for it in messages])
            calls = [] if isinstance(reply, str) else [{"name": n, "args": a, "id": i} for n, a, i in with_ids(reply)]
            return ChatResult(generations=[ChatGeneration(message=AIMessage("" if calls else reply, tool_calls=calls))])

    return Scripted()


class LangGraph(Kit):
    async def run(self, script, tools, text, guarded=(), turns=50, middleware=(), context=None):
        tools = [StructuredTool.from_function(**{"coroutine" if inspect.iscoroutinefunction(it) else "func": it}, description="A tool.") for it in tools]
        middleware = [*middleware, *([HumanInTheLoopMiddleware(dict.fromkeys(guarded, True))] if guarded else [])]
        graph = create_agent(langchain_model(script), tools, middleware=middleware)
        return (await self.invoke(graph, {"messages": [("user", text)]}, 2 * turns, context=context))["messages"][-1].text

    async def invoke(self, graph, input, limit=100, **options):
        world = self.world
        config = {"configurable": {"thread_id": world.id}, "recursion_limit": limit}
        if world.is_durable:
            return await durable(graph).ainvoke(input, config, **options)
        graph.checkpointer = world.storage.setdefault("saver", InMemorySaver())
        while interrupts := (state := await graph.ainvoke(input, config, **options)).get("__interrupt__"):
            input = Command(resume={it.id: await self.answer(it.value) for it in interrupts})
        return state

    async def answer(self, question):
        if not isinstance(question, dict):
            return await self.world.approve(question)
        approvals = [await self.world.approve((it["name"], it["args"])) for it in question["action_requests"]]
        return {"decisions": [{"type": "approve" if it else "reject"} for it in approvals]}
