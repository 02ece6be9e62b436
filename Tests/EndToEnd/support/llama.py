"""A real model for soak tests: SmolLM2-135M-Instruct in llama.cpp."""

import contextlib
import shutil
import subprocess
from pathlib import Path

import pytest
import requests

from support import environments
from support.cluster import PROGRAMS, Process, free_ports, poll

# The model's own template ignores tools. llama.cpp derives the grammar and the parser of tool calls from this one.
# A bias can force the tokens that begin and end a call. The token 2 ends the reply.
TEMPLATE_WITH_TOOLS = """
{%- if tools %}{{ '<|im_start|>system\\nTools: ' + tools | map(attribute='function') | map(attribute='name') | join(', ') + '<|im_end|>\\n' }}{% endif %}
{%- for message in messages %}
    {{- '<|im_start|>' + message.role + '\\n' + (message.content or '') }}
    {%- for call in message.tool_calls or [] %}
        {{- '@{"name": "' + call.function.name + '", "arguments": ' + call.function.arguments | tojson + '};' }}
    {%- endfor %}
    {{- '<|im_end|>\\n' }}
{%- endfor %}
{%- if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}"""
FORCE_TOOL_CALL = {"tool_choice": "required", "parallel_tool_calls": False, "logit_bias": {"@": 100, "{": 50, "}": 50, ";": 50, "2": 200}}


@pytest.fixture(scope="session")
def llama_command(tmp_path_factory) -> list[str]:
    """Without `llama-server` on the PATH, it is installed from conda-forge."""
    directory, server = tmp_path_factory.mktemp("model"), shutil.which("llama-server")
    if not server:
        if not shutil.which("micromamba"):
            pytest.skip("neither llama-server nor micromamba is on the PATH")
        subprocess.run(["micromamba", "create", "--quiet", "--yes", "--prefix", directory / "conda", "--channel", "conda-forge", "llama.cpp=*=cpu*"],
                       check=True, timeout=900)
        server = str(directory / "conda/bin/llama-server")
    subprocess.run([environments.require("large/gguf"), PROGRAMS / "small_gguf.py", directory / "m.gguf"], check=True, timeout=900)
    # The bias toward the end token keeps so small a model from repeating itself until its context is full.
    return [server, "-m", str(directory / "m.gguf"), "--alias", "smol", "--threads", "1", "--temp", "0", "--logit-bias", "2+3", "--repeat-penalty", "1.3"]


@contextlib.contextmanager
def serve(command: list[str], directory: Path):
    port = free_ports(1)
    server = Process("llama.cpp", [*command, "--port", str(port)], directory / "log").start()
    try:
        poll(lambda: requests.get(f"http://127.0.0.1:{port}/health", timeout=5).ok, 120, f"llama.cpp has loaded the model; see {server.log_path}")
        yield f"http://127.0.0.1:{port}/v1"
    finally:
        server.kill()


@pytest.fixture(scope="module")
def llama(llama_command, tmp_path_factory):
    """The base URL of the server."""
    with serve(llama_command, tmp_path_factory.mktemp("llama")) as url:
        yield url


@pytest.fixture(scope="module")
def llama_with_tools(llama_command, tmp_path_factory):
    """The base URL of a server that honours FORCE_TOOL_CALL."""
    with serve([*llama_command, "--jinja", "--chat-template", TEMPLATE_WITH_TOOLS], tmp_path_factory.mktemp("llama")) as url:
        yield url
