"""Ollama, llama.cpp and llama-cpp-python at their default ports, each in a network namespace, with one of two models.

`smol` is SmolLM2-135M-Instruct. It is too weak to call tools, and too slow for long responses. `scripted` has weights that
produce fixed replies (see programs/scripted_gguf.py), so the servers parse real tool calls and stream thousands of tokens.
Both chat templates discard the long instructions of coding agents.
Ollama and llama.cpp sample greedily, because those agents set no temperature.
"""

import contextlib
import json
import re
import subprocess
from pathlib import Path

import requests

from support import environments, netns
from support.cluster import PROGRAMS, Process, poll
from support.llama import llama_server, smol_weights

QUESTION = "What is the capital of France?"
STORY = "Write a long story about ants."
LONG_TOKENS = 4200
TOOL_ARGUMENTS = {"weather": {"city": "Paris"}, "Bash": {"command": "pwd"}, "exec_command": {"cmd": "pwd"}}
SCRIPT = {
    "default": ["It", " is", " in", " Paris", ", café", " 🐜."],
    "replies": {STORY: [f" {number}," for number in range(LONG_TOKENS)]} | {
        # llama-cpp-python drops tokens of more than 32 bytes.
        f"Call {tool}.": re.findall(".{1,30}", f"<tool_call>{json.dumps({'name': tool, 'arguments': arguments})}</tool_call>")
        for tool, arguments in TOOL_ARGUMENTS.items()},
}

# After this example, the replies of `smol` are short.
EXAMPLE = "<|im_start|>user\nWhat is the capital of Italy?<|im_end|>\n<|im_start|>assistant\nIt is Rome.<|im_end|>\n"
# The servers derive their parsers of tool calls from the templates. A prompt for `scripted` must end with the user's text.
JINJA_CALLS = """{% for call in message.tool_calls or [] %}<tool_call>{"name": "{{ call.function.name }}", \
"arguments": {{ call.function.arguments | tojson }}}</tool_call>{% endfor %}"""
JINJA = {
    "scripted": """{% for tool in tools or [] %}{{ tool.function.name }} {% endfor %}\
{% for message in messages %}{% if message.role not in ['system', 'developer'] %}{{ (message.content or '') | trim }}"""
    + JINJA_CALLS + "{% endif %}{% endfor %}",
    "smol": EXAMPLE + """{% set text = messages[-1].content or '' %}<|im_start|>user
{{ text if text == '""" + STORY + "' else '" + QUESTION + """' }}<|im_end|>
{% if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}""",
}
GO_CALLS = """{{ if .ToolCalls }}<tool_call>{{ range .ToolCalls }}{"name": "{{ .Function.Name }}", \
"arguments": {{ .Function.Arguments }}}{{ end }}</tool_call>{{ end }}"""
GO = {
    "scripted": """{{ range .Tools }}{{ .Function.Name }} {{ end }}\
{{ range .Messages }}{{ if not (eq .Role "system" "developer") }}{{ .Content }}""" + GO_CALLS + "{{ end }}{{ end }}",
    "smol": EXAMPLE + """{{ if .Tools }}{{ end }}{{ $text := "" }}{{ range .Messages }}{{ $text = .Content }}{{ end }}<|im_start|>user
{{ if eq $text `""" + STORY + "` }}{{ $text }}{{ else }}" + QUESTION + """{{ end }}<|im_end|>
<|im_start|>assistant
""",
}
PORTS = {"ollama": 11434, "llama.cpp": 8080, "llama-cpp-python": 8000}


def command(server: str, model: str, weights: Path) -> list:
    """Installs a server, and returns the command that starts it."""
    if server == "ollama":
        return [environments.require_conda(server, "ollama=0.24.0=cpu*") / "ollama", "serve"]
    if server == "llama.cpp":
        return [llama_server(), "-m", weights, "--alias", model, "--threads", 1, "--top-k", 1, "--temp", 0, "--ctx-size", 8192,
                "--embeddings", "--pooling", "last", "--flash-attn", "off", "--cache-type-k", "f32", "--cache-type-v", "f32"]
    python = environments.require_conda(server, "llama-cpp-python=0.3.16", "llama.cpp=*=cpu*", "jinja2") / "python"
    return [python, "-m", "llama_cpp.server", "--model", weights, "--model_alias", model, "--n_threads", 1, "--n_threads_batch", 1,
            "--embedding", "true", "--logits_all", "false", "--seed", 1, "--n_ctx", 16384]


@contextlib.contextmanager
def serve(server: str, model: str, directory: Path):
    """Moves the calling thread into a new namespace in which the server runs, and yields the server's URL."""
    subprocess.run([environments.require("large/gguf"), PROGRAMS / "scripted_gguf.py", directory],
                   input=json.dumps(SCRIPT | {"template": JINJA["scripted"]}), text=True, check=True, timeout=300)
    weights = smol_weights(JINJA["smol"]) if model == "smol" else directory / "chat.gguf"
    program, *arguments = map(str, command(server, model, weights))
    program = ["env", "-i", f"HOME={directory}", "OMP_NUM_THREADS=1", program]
    url = f"http://127.0.0.1:{PORTS[server]}"
    with netns.Hosts(0) as hosts, hosts.inside_hub():
        # The namespace for process ids ends Ollama's child processes with it.
        wrap = ["unshare", "--pid", "--kill-child"] if server == "ollama" else []
        process = Process(server, [*wrap, *program, *arguments], directory / "server.log").start()
        try:
            poll(lambda: requests.get(url + "/v1/models", timeout=5).ok, 300, f"{server} is ready; see {process.log_path}")
            if server == "ollama":
                for name, file in (model, weights), ("embedder", directory / "embedder.gguf"):
                    (directory / "Modelfile").write_text(
                        f'FROM {file}\nTEMPLATE """{GO[model]}"""\nPARAMETER num_thread 1\nPARAMETER top_k 1\nPARAMETER num_ctx 8192\n')
                    created = subprocess.run([*program, "create", name], cwd=directory, capture_output=True, text=True, timeout=300)
                    assert created.returncode == 0, created.stderr
            yield url
        finally:
            process.kill()
