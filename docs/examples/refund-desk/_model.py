from typing import Any

from hypha_cluster.testing import model_server


def reply(messages: list[dict[str, Any]]) -> str:
    prompt: str = messages[-1]["content"]
    if "What does the customer want?" in prompt:
        return "A refund." if "broken" in prompt else "Advice."
    # The first draft forgets the facts.
    facts = prompt.partition("You must mention ")[2]
    return f"We will refund your order: {facts}" if facts else "We will refund your order."


if __name__ == "__main__":
    model_server(lambda request: reply(request["messages"]), port=8099).serve_forever()
