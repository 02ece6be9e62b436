import asyncio
import contextlib
import os
from datetime import datetime

from openai import APIError, OpenAI

from parsers import Parser
from swarm import NODES, run_swarm

# Every node passes calls to the gateway. Without a cluster key, the API key only names the payer.
gateway = OpenAI(base_url=f"{NODES[0]}/v1", api_key=os.environ.get("HYPHA_TOKEN", "hypha:ada"))


def ask(model: str) -> Parser:
    def parse(text: str) -> datetime:
        prompt = f"Write this date as YYYY-MM-DD, and nothing else: {text}"
        try:
            reply = gateway.chat.completions.create(
                model=model, messages=[{"role": "user", "content": prompt}], max_tokens=20
            )
        except APIError as error:
            # A model that is unavailable counts as failing, so the swarm moves to another one.
            print(f"{model}: {error}")
            raise ValueError(error) from error
        return datetime.fromisoformat((reply.choices[0].message.content or "").strip())

    return parse


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(run_swarm({"small": ask("small"), "large": ask("large")}, "letters.txt"))
