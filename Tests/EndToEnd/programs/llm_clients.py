"""The vendors' SDKs and two agent frameworks, unmodified and with default settings: `python llm_clients.py CLIENT MODEL…`.

They find the node through the standard environment variables. Each checks text, a tool, structured output and streams. With
SMALL_MODEL set, a real model is too small to follow instructions, so only the forms of its replies are checked.
"""

import asyncio
import json
import os
import sys

from pydantic import BaseModel, Field

IS_SMALL = "SMALL_MODEL" in os.environ
PROMPT = "What is the weather in Oslo?"
MESSAGES = [{"role": "user", "content": PROMPT}]
SCHEMA = {"type": "object", "properties": {"city": {"type": "string", "enum": ["Oslo"]}}, "required": ["city"], "additionalProperties": False}
cities = []


class Forecast(BaseModel):
    is_sunny: bool = Field(description="Whether the sun shines.")


def weather(city: str) -> str:
    """Returns the weather in a city."""
    cities.append(city)
    return "sunny"


def check_text(text: str, expected: str = PROMPT):
    assert text and (IS_SMALL or expected in text), text


def check_tool(text: str):
    """The model has called the tool, and has seen its result."""
    assert IS_SMALL or cities.pop() == "Oslo"
    check_text(text, "sunny")


async def openai_chat(model: str):
    import openai

    chat = openai.OpenAI().chat.completions
    tools = [{"type": "function", "function": {"name": "weather", "parameters": SCHEMA, "strict": True}}]

    def streamed(**request):
        with chat.stream(stream_options={"include_usage": True}, **request) as stream:
            return stream.get_final_completion()

    for create in (chat.parse, streamed):
        response = create(model=model, messages=MESSAGES)
        check_text(response.choices[0].message.content)
        assert response.usage.completion_tokens > 0
        assert isinstance(create(model=model, messages=MESSAGES, response_format=Forecast).choices[0].message.parsed, Forecast)
        reply = create(model=model, messages=MESSAGES, tools=tools).choices[0].message
        results = [{"role": "tool", "tool_call_id": call.id, "content": weather(**json.loads(call.function.arguments))} for call in reply.tool_calls or []]
        check_tool(create(model=model, messages=[*MESSAGES, reply, *results], tools=tools).choices[0].message.content if results else reply.content)


async def openai_responses(model: str):
    import openai

    responses = openai.OpenAI().responses
    tools = [{"type": "function", "name": "weather", "parameters": SCHEMA, "strict": True}]

    def streamed(**request):
        with responses.stream(**request) as stream:
            return stream.get_final_response()

    for create in (responses.parse, streamed):
        response = create(model=model, input=PROMPT, instructions="Be brief.")
        check_text(response.output_text)
        assert response.usage.output_tokens > 0
        assert isinstance(create(model=model, input=PROMPT, text_format=Forecast).output_parsed, Forecast)
        reply = create(model=model, input=MESSAGES, tools=tools)
        results = [{"type": "function_call_output", "call_id": item.call_id, "output": weather(**json.loads(item.arguments))}
                   for item in reply.output if item.type == "function_call"]
        check_tool((create(model=model, input=[*MESSAGES, *reply.output, *results], tools=tools) if results else reply).output_text)


async def anthropic_messages(model: str):
    import anthropic

    messages = anthropic.Anthropic().messages
    tools = [{"name": "weather", "input_schema": SCHEMA}]

    def streamed(**request):
        with messages.stream(**request) as stream:
            return stream.get_final_message()

    for create in (messages.parse, streamed):
        common = {"model": model, "max_tokens": 200, "system": "Be brief."}
        response = create(messages=MESSAGES, **common)
        check_text(response.content[0].text)
        assert response.usage.output_tokens > 0
        assert isinstance(create(messages=MESSAGES, output_format=Forecast, **common).parsed_output, Forecast)
        reply = create(messages=MESSAGES, tools=tools, **common)
        results = [{"type": "tool_result", "tool_use_id": block.id, "content": weather(**block.input)} for block in reply.content if block.type == "tool_use"]
        history = [*MESSAGES, {"role": "assistant", "content": reply.content}, {"role": "user", "content": results}]
        check_tool((create(messages=history, tools=tools, **common) if results else reply).content[0].text)


async def openai_agents(model: str):
    from agents import Agent, Runner, function_tool

    async def streamed(agent, prompt):
        result = Runner.run_streamed(agent, prompt)
        assert len([event async for event in result.stream_events()]) > 3
        return result

    for run in (Runner.run, streamed):
        check_text((await run(Agent("a", instructions="Be brief.", model=model), PROMPT)).final_output)
        assert isinstance((await run(Agent("a", model=model, output_type=Forecast), PROMPT)).final_output, Forecast)
        check_tool((await run(Agent("a", model=model, tools=[function_tool(weather)]), PROMPT)).final_output)


async def pydantic_ai_with(prefix: str, model: str):
    from pydantic_ai import Agent, NativeOutput

    async def plain(agent):
        return (await agent.run(PROMPT)).output

    async def streamed(agent):
        async with agent.run_stream(PROMPT) as result:
            return await result.get_output()

    name = f"{prefix}:{model}"
    for run in (plain, streamed):
        check_text(await run(Agent(name, instructions="Be brief.")))
        # By default the output is a tool call, which the small model's chat template cannot make.
        if not IS_SMALL or prefix != "anthropic":
            assert isinstance(await run(Agent(name, output_type=NativeOutput(Forecast) if IS_SMALL else Forecast)), Forecast)
        check_tool(await run(Agent(name, tools=[weather])))


async def pydantic_ai(model: str):
    for prefix in ("openai", "openai-chat", "anthropic"):
        await pydantic_ai_with(prefix, model)


async def main(client: str, *models: str):
    for model in models:
        print(client, model, flush=True)
        await globals()[client](model)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
