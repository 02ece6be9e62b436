import enum

from core.base_agent import BaseAgent


class PondMessageType(enum.StrEnum):
    SIGHTING = "sighting"


class Messenger(BaseAgent):
    """Reports its task in a direct message and in shared context."""

    def execute(self, input_data, context):
        self.set_state("last_sighting", context["task"])
        self.send_message("warden", PondMessageType.SIGHTING, {"about": context["task"]})
        return {"status": "success", "output": "sent"}
