"""The same verbs through each of the four clients. No member sends an HTTP request itself."""

import itertools
import json
import re
import subprocess
from pathlib import Path

from hypha_cluster import Client

from support.cluster import PROGRAMS, ROOT, clean_environment, hypha_binary
from support.commands import hypha, succeeded


class PythonMember:
    def __init__(self, name: str, nodes: list[str], token: str):
        self.name, self.client = name, Client(nodes, agent=name, token=token)
        self.choose, self.report, self.close = self.client.choose, self.client.report, self.client.close

    def register(self, capability: str):
        self.client.register(capabilities=[capability])

    def find(self, capability: str) -> list[str]:
        return [manifest.agent_id for manifest in self.client.find_agents(capability=capability)]

    def rank(self, scope: str) -> list[dict]:
        return [rank.model_dump() for rank in self.client.rank(scope)]

    def join(self, chat: str):
        self.chat = self.client.chat(chat, create=True)
        self.take_turn, self.say, self.pass_turn = self.chat.take_turn, self.chat.say, self.chat.pass_turn

    def catch_up(self) -> list[str]:
        return [message.content for message in self.chat.read()]


class LineProcess:
    """A process that responds to each line of JSON with another."""

    def __init__(self, command: list, name: str, nodes: list[str], token: str):
        self.name = name
        environment = clean_environment(HYPHA_AGENT=name, HYPHA_NODES=",".join(nodes), HYPHA_TOKEN=token)
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment)

    def send(self, message):
        print(json.dumps(message), file=self.process.stdin, flush=True)

    def receive(self):
        line = self.process.stdout.readline()
        assert line, f"the process of {self.name} has ended"
        return json.loads(line)

    def close(self):
        self.process.kill()
        self.process.communicate()


class JavaScriptMember(LineProcess):
    """Runs programs/swarm_member.mjs, which has the verbs, in a project that depends on the package."""

    def __init__(self, name: str, nodes: list[str], token: str, project: Path):
        (project / "node_modules").mkdir(parents=True)
        (project / "node_modules/hypha-cluster").symlink_to(ROOT / "Clients/javascript")
        (project / "member.mjs").write_text((PROGRAMS / "swarm_member.mjs").read_text())
        super().__init__(["node", project / "member.mjs"], name, nodes, token)

    def __getattr__(self, verb: str):
        def call(*values):
            self.send([verb, *values])
            return self.receive()
        return call


class MCPMember(LineProcess):
    """Calls tools through `hypha mcp`, which fails over."""

    def __init__(self, name: str, nodes: list[str], token: str):
        super().__init__([hypha_binary(), "mcp"], name, nodes, token)
        # Without an argument, chat_read would leave out the member's own messages.
        self.ids, self.position = itertools.count(), {"last": 50}
        self.request("initialize", protocolVersion="2025-06-18", capabilities={}, clientInfo={"name": name, "version": "1"})
        self.send({"jsonrpc": "2.0", "method": "notifications/initialized"})

    def request(self, method: str, **params) -> dict:
        self.send({"jsonrpc": "2.0", "id": (id := next(self.ids)), "method": method, "params": params})
        while (response := self.receive()).get("id") != id:
            pass
        assert "result" in response, response
        return response["result"]

    def tool(self, name: str, **arguments) -> dict:
        result = self.request("tools/call", name=name, arguments=arguments)
        assert not result.get("isError"), result
        return result["structuredContent"]

    def register(self, capability: str):
        self.tool("agent_register", capabilities=[capability])

    def find(self, capability: str) -> list[str]:
        return [manifest["agent_id"] for manifest in self.tool("agent_find", capability=capability)["items"]]

    def choose(self, scope: str, patterns: list[str]) -> str:
        return self.tool("signal_choose", scope=scope, patterns=patterns)["pattern"]

    def report(self, scope: str, pattern: str, worked: bool):
        self.tool("signal_report", scope=scope, pattern=pattern, outcome=worked)

    def rank(self, scope: str) -> list[dict]:
        return self.tool("signal_rank", scope=scope)["items"]

    def join(self, chat: str):
        self.chat = self.tool("chat_join", chat=chat, create=True)["chat_id"]

    def take_turn(self):
        while not self.tool("chat_take_turn", chat=self.chat)["granted"]:
            pass

    def say(self, text: str):
        self.tool("chat_say", chat=self.chat, content=text)

    def pass_turn(self):
        self.tool("chat_pass_turn", chat=self.chat)

    def catch_up(self) -> list[str]:
        page = self.tool("chat_read", chat=self.chat, **self.position)
        self.position = {"cursor": page["cursor"]}
        return [message["text"] for message in page["messages"]]


class CommandLineMember:
    def __init__(self, name: str, nodes: list[str], token: str):
        self.name, self.position = name, []
        self.variables = {"HYPHA_AGENT": name, "HYPHA_NODES": ",".join(nodes), "HYPHA_TOKEN": token}

    def run(self, *arguments: str) -> list:
        self.last = hypha(*arguments, "--json", seconds=120, **self.variables)
        return [json.loads(line) for line in succeeded(self.last).splitlines()]

    def register(self, capability: str):
        self.run("agent", "register", self.name, "--capability", capability)

    def find(self, capability: str) -> list[str]:
        return [manifest["agent_id"] for manifest in self.run("agent", "find", "--capability", capability)]

    def choose(self, scope: str, patterns: list[str]) -> str:
        return self.run("signal", "choose", scope, *patterns)[0]["pattern"]

    def report(self, scope: str, pattern: str, worked: bool):
        self.run("signal", "report", scope, pattern, "success" if worked else "failure")

    def rank(self, scope: str) -> list[dict]:
        return self.run("signal", "rank", scope)

    def join(self, chat: str):
        self.run("chat", "join", chat, "--create")
        self.chat = chat

    def take_turn(self):
        self.run("chat", "take-turn", self.chat)

    def say(self, text: str):
        self.run("chat", "say", self.chat, text)

    def pass_turn(self):
        self.run("chat", "pass-turn", self.chat)

    def catch_up(self) -> list[str]:
        messages = self.run("chat", "read", self.chat, *self.position)
        self.position = ["--cursor", re.search(r"^cursor: (\S+)$", self.last.stderr, re.MULTILINE)[1]]
        return [message["content"] for message in messages]

    def close(self):
        pass
