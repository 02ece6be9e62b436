from core.base_agent import BaseAgent


class Surveyor(BaseAgent):
    """Counts the animals in a pond."""

    CAPABILITIES = ["counting", "surveying"]

    def execute(self, input_data, context):
        context["state"]["visits"] = context["state"].get("visits", 0) + 1
        if "pond" not in context["task"]:
            return {"status": "failure", "error": "there is no pond"}
        return {"status": "success", "output": {"task": context["task"], "frogs": 12}}
