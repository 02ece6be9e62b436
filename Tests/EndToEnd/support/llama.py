"""A real model for soak tests: SmolLM2-135M-Instruct in llama.cpp."""

import contextlib
import subprocess
import zlib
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


def llama_server() -> str:
    return str(environments.require_conda("llama.cpp", "llama.cpp=9222=cpu*") / "llama-server")


def smol_weights(template: str = "") -> Path:
    """The model's file, with its own chat template unless another is given."""
    python, program = environments.require("large/gguf"), PROGRAMS / "small_gguf.py"

    def convert(home: Path):
        home.mkdir()
        subprocess.run([python, program, home / "m.gguf", template], check=True, timeout=900)

    return environments.cached(f"smol-{zlib.crc32(template.encode()):x}", program.read_text(), convert) / "m.gguf"


@pytest.fixture(scope="session")
def llama_command() -> list[str]:
    # The bias toward the end token keeps so small a model from repeating itself until its context is full.
    return [llama_server(), "-m", str(smol_weights()), "--alias", "smol", "--threads", "1", "--temp", "0", "--logit-bias", "2+3", "--repeat-penalty", "1.3"]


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
