from core.base_agent import BaseAgent


class Reporter(BaseAgent):
    """Returns its input and its context, and clears the state."""

    CAPABILITIES = ["reporting"]

    async def execute(self, input_data, context):
        report = {"input": input_data, "state": dict(context["state"])} | {key: context[key] for key in ("task", "outputs", "run_id")}
        context["state"].clear()
        return {"status": "success", "output": report}
