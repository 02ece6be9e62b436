"""An agent that the MCP, A2A and JavaScript clients call."""

import time

from hypha_cluster import agent


@agent(capabilities=["paint"], concurrency=4)
def painter(input, task):
    text = str(input)
    task.output("on it. ")
    if "slow" in text:
        time.sleep(2)
    if "ask" in text:
        text += " " + task.ask("Which colour?", timeout=60)
    return text.upper()
