from core.base_agent import BaseAgent


class Dispatcher(BaseAgent):
    """Chooses the next agent of an adaptive run."""

    def execute(self, input_data, context):
        return {"status": "success", "output": "chosen", "next_actions": ["surveyor" if "Survey" in context["task"] else "reporter"]}
