from core.base_agent import BaseAgent


class Narrator(BaseAgent):
    """Passes its task to a model."""

    def execute(self, input_data, context):
        if input_data.get("count"):
            return {"status": "success", "output": self.llm_provider.count_tokens(context["task"])}
        if input_data["stream"]:
            return {"status": "success", "output": list(self.llm_provider.invoke_streaming(context["task"], max_tokens=None))}
        reply = self.llm_provider.invoke(context["task"], system_prompt="Be brief.")
        return {"status": "success", "output": {"text": reply.content, "tokens": reply.usage["total_tokens"], "finish_reason": reply.finish_reason}}
