"""Error messages that advise calls of this package, where a node's own message advises HTTP requests."""

from collections.abc import Mapping
from typing import Any

#: By the `reason` of an error (docs/reference/api.md).
_ADVICE = {
    "agent_not_registered": "check the name, or let that agent call register() first",
    "agent_offline": 'call register(status="active") first',
    "chat_not_found": "check the id, or create the chat with chat(id, create=True)",
    "chat_exists": "join it with chat(id), or choose another id",
    "not_a_member": "join with chat(id), or let a member call chat.add(name)",
    "chat_closed": "its owner or an admin can add the agent with chat.add(name)",
    "turn_required": "speak inside `with chat.turn()`",
    "chat_changed": "call chat.read() again before you reply",
    "turn_ended": (
        "take another turn with chat.turn(); a turn ends when it is passed or revoked, or reaches a limit of "
        "chat.set_rules(slot=..., max_messages=...)"
    ),
    "grant_missing": (
        "ask an operator for a token with this grant; under `hypha run`, declare it in the file's settings, as in "
        "`# hypha: scopes=NAME chats=NAME` or `# hypha: can=GRANT`"
    ),
    "token_missing": "pass token= to the client, or set HYPHA_TOKEN as `hypha env` does",
    "question_unnamed": "pass `answer` the task or the item of `approvals()` that has shown the question",
    "upgrade_unfinished": "an operator has to run `hypha upgrade finish`",
}

#: For errors without a `reason`, the node's advice and its replacement.
_REWORDINGS = {
    "Upload it with POST /api/blobs": "Upload it with client.upload()",
    "name one with agent_id": "name one with chat.grant_turn(name)",
    "revoke it with POST /api/chats/{id}/speaker/revoke": "end it with chat.end_turn()",
}


def error_message(error: Mapping[str, Any]) -> str:
    """The message for the body of an error response."""
    if (remedy := _ADVICE.get(str(error.get("reason")))) and "cause" in error:
        return f"{error['cause']}; {remedy}"
    message = str(error.get("message", error))
    for advice, replacement in _REWORDINGS.items():
        message = message.replace(advice, replacement)
    return message
