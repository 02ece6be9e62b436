from hypha_cluster import Task, agent


@agent(capabilities=["summaries"])
def summary(text: str, task: Task) -> str:
    """Summarizes a text with the model that the gateway calls `writer`."""
    return task.chat(text, model="writer", system="Summarize this in two sentences.")
