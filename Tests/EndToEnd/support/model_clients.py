"""Uses of the vendors' SDKs and coding agents. Each takes a `Target`, and returns an `Outcome` without ids or times."""

import dataclasses
import json
import subprocess
import tempfile
from pathlib import Path

import anthropic
import openai

from support.cluster import PROGRAMS
from support.model_servers import QUESTION, STORY

SCHEMA = {"type": "object", "properties": {"city": {"type": "string", "enum": ["Paris"]}}, "required": ["city"], "additionalProperties": False}


@dataclasses.dataclass(frozen=True)
class Target:
    url: str
    model: str
    embedder: str
    # The length limit for long responses, where a response without one would take minutes.
    long_limit: int | None
    # The PATH with `claude` and `codex`.
    path: str
    key: str = "unused"

    def openai(self) -> openai.OpenAI:
        return openai.OpenAI(base_url=self.url + "/v1", api_key=self.key, max_retries=0, timeout=600)

    def anthropic(self) -> anthropic.Anthropic:
        return anthropic.Anthropic(base_url=self.url, api_key=self.key, max_retries=0, timeout=600)


@dataclasses.dataclass
class Outcome:
    content: object
    finish: str | None = None
    # Prompt and completion tokens, or 0 if the client was not told them.
    tokens: int = 0
    tool_calls: list = dataclasses.field(default_factory=list)
    billed_calls: int = 1

    def then(self, other: "Outcome") -> "Outcome":
        return Outcome([self.content, other.content], f"{self.finish}, {other.finish}", self.tokens and other.tokens and self.tokens + other.tokens,
                       self.tool_calls + other.tool_calls, self.billed_calls + other.billed_calls)


class AgentFailed(Exception):
    pass


def user(text: str) -> list[dict]:
    return [{"role": "user", "content": text}]


def openai_tokens(chunk) -> int:
    return chunk.usage.total_tokens if chunk.usage else 0


def chat(target: Target, stream: bool, history: list | None = None, **options) -> Outcome:
    """A conversation in Chat Completions. As in `responses` and `messages`, a tool call in the first turn gets a result."""
    history = history or user(QUESTION)
    with target.openai() as sdk:
        reply = sdk.chat.completions.create(model=target.model, messages=history, temperature=0, stream=stream, **options)
        chunks = list(reply) if stream else [reply]
    choices = [choice for chunk in chunks for choice in chunk.choices]
    parts = [choice.delta if stream else choice.message for choice in choices]
    outcome = Outcome("".join(part.content or "" for part in parts), choices[-1].finish_reason, openai_tokens(chunks[-1]))
    pieces = [piece for part in parts for piece in part.tool_calls or []]
    if not pieces or len(history) > 1:
        return outcome
    function = {"name": pieces[0].function.name, "arguments": "".join(piece.function.arguments or "" for piece in pieces)}
    outcome.tool_calls = [(function["name"], json.loads(function["arguments"]))]
    turn = [{"role": "assistant", "content": "", "tool_calls": [{"id": pieces[0].id, "type": "function", "function": function}]},
            {"role": "tool", "tool_call_id": pieces[0].id, "content": "sunny"}]
    return outcome.then(chat(target, stream, history + turn, tools=options["tools"]))


def responses(target: Target, stream: bool, history: list | None = None, **options) -> Outcome:
    history = history or user(QUESTION)
    with target.openai() as sdk:
        reply = sdk.responses.create(model=target.model, input=history, temperature=0, stream=stream, **options)
        if stream:
            *events, last = reply
            reply = last.response
            assert "".join(event.delta for event in events if event.type == "response.output_text.delta") == reply.output_text
    calls = [item for item in reply.output if item.type == "function_call"]
    outcome = Outcome(reply.output_text, reply.status, reply.usage.total_tokens, [(call.name, json.loads(call.arguments)) for call in calls])
    if not calls or len(history) > 1:
        return outcome
    turn = [calls[0], {"type": "function_call_output", "call_id": calls[0].call_id, "output": "sunny"}]
    return outcome.then(responses(target, stream, history + turn, tools=options["tools"]))


def anthropic_tokens(usage: dict) -> int:
    return sum(usage.get(f"{kind}_tokens") or 0 for kind in ("input", "cache_read_input", "cache_creation_input", "output"))


def messages(target: Target, stream: bool, history: list | None = None, **options) -> Outcome:
    history = history or user(QUESTION)
    request = {"model": target.model, "messages": history, "max_tokens": 8000, "extra_body": {"temperature": 0}} | options
    with target.anthropic() as sdk:
        if stream:
            with sdk.messages.stream(**request) as events:
                reply = events.get_final_message()
        else:
            reply = sdk.messages.create(**request)
    calls = [block for block in reply.content if block.type == "tool_use"]
    outcome = Outcome("".join(block.text for block in reply.content if block.type == "text"), reply.stop_reason,
                      anthropic_tokens(reply.usage.to_dict()), [(call.name, call.input) for call in calls])
    if not calls or len(history) > 1:
        return outcome
    turn = [{"role": "assistant", "content": reply.content},
            {"role": "user", "content": [{"type": "tool_result", "tool_use_id": calls[0].id, "content": "sunny"}]}]
    return outcome.then(messages(target, stream, history + turn, tools=options["tools"]))


def completions(target: Target, stream: bool, **options) -> Outcome:
    with target.openai() as sdk:
        reply = sdk.completions.create(model=target.model, prompt="Once upon a", temperature=0, stream=stream, **options)
        chunks = list(reply) if stream else [reply]
    choices = [choice for chunk in chunks for choice in chunk.choices]
    return Outcome("".join(choice.text for choice in choices), choices[-1].finish_reason, openai_tokens(chunks[-1]))


def long_chat(target: Target, stream: bool) -> Outcome:
    return chat(target, stream, user(STORY), max_tokens=target.long_limit or openai.omit)


def count_tokens(target: Target) -> Outcome:
    with target.anthropic() as sdk:
        return Outcome(sdk.messages.count_tokens(model=target.model, messages=user(QUESTION)).input_tokens, billed_calls=0)


def embeddings(target: Target) -> Outcome:
    with target.openai() as sdk:
        reply = sdk.embeddings.create(model=target.embedder, input="ants")
    return Outcome(reply.data[0].embedding, tokens=reply.usage.total_tokens)


def models(sdk) -> Outcome:
    with sdk:
        # Hypha also lists the names that Ollama accepts without their tag.
        return Outcome({model.id.removesuffix(":latest") for model in sdk.models.list()}, billed_calls=0)


def run_agent(target: Target, *command: str) -> list[dict]:
    """Runs a function of coding_agents.sh in an empty home, without the caller's keys or settings, and returns its JSON lines."""
    with tempfile.TemporaryDirectory() as home:
        ended = subprocess.run(
            ["unshare", "--pid", "--kill-child", "--mount-proc", "bash", "-c", '. "$0" && "$@"', PROGRAMS / "coding_agents.sh", *command],
            stdin=subprocess.DEVNULL, cwd=home, capture_output=True, text=True, timeout=240,
            env={"PATH": target.path, "HOME": home, "URL": target.url, "KEY": target.key, "MODEL": target.model})
    if ended.returncode:
        raise AgentFailed(ended.stdout[-2000:] + ended.stderr[-2000:])
    return [json.loads(line) for line in ended.stdout.splitlines()]


def claude_code(target: Target) -> Outcome:
    events = run_agent(target, "hypha_claude", "--output-format", "stream-json", "--verbose", "--print", "Call Bash.")
    result = next(event for event in events if event["type"] == "result")
    blocks = [block for event in events if event["type"] == "assistant" for block in event["message"]["content"]]
    return Outcome(result["result"], result["stop_reason"], anthropic_tokens(result["usage"]),
                   [(block["name"], block["input"]) for block in blocks if block["type"] == "tool_use"], result["num_turns"])


def codex(target: Target, prompt: str = QUESTION) -> Outcome:
    *events, last = run_agent(target, "hypha_codex", "exec", "--json", "--skip-git-repo-check", prompt)
    items = [event["item"] for event in events if event["type"] == "item.completed"]
    calls = [item["command"] for item in items if item["type"] == "command_execution"]
    return Outcome([item["text"] for item in items if item["type"] == "agent_message"], last["type"],
                   last["usage"]["input_tokens"] + last["usage"]["output_tokens"], calls, 1 + len(calls))


def agents_path(python: str) -> str:
    """A PATH with the programs that the packages of this interpreter contain."""
    packages = next(Path(python).parents[1].glob("lib/*/site-packages"))
    return f"{packages}/claude_agent_sdk/_bundled:{packages}/codex_cli_bin/bin:/usr/bin:/bin"
