"""Agents of the Soorma SDK 0.9.1 with tokens of its own identity client: `tokens NAME…`, `tool TOKEN`, `ask TOKEN`."""

import asyncio
import os
import sys
from uuid import uuid4

from soorma import Tool
from soorma.events import EventClient
from soorma.identity.client import IdentityServiceClient
from soorma_common.models import OnboardingRequest, PrincipalRequest, TokenIssueRequest


async def tokens(names: list[str]):
    async with IdentityServiceClient(base_url=os.environ["SOORMA_IDENTITY_URL"]) as client:
        tenant = await client.onboard_tenant(OnboardingRequest())
        await client.rotate_tenant_admin_key()
        for name in names:
            principal = await client.create_principal(PrincipalRequest(
                tenant_domain_id=tenant.tenant_domain_id, principal_type="service", external_ref=name))
            issued = await client.issue_token(TokenIssueRequest(principal_id=principal.principal_id))
            print(issued.token, principal.principal_id, flush=True)
            if name.startswith("gone"):
                await client.revoke_principal(principal.principal_id)


def serve(token: str):
    tool = Tool(name="texts", description="counts", auth_token=token)

    @tool.on_invoke("text.count")
    async def count(request, context):
        return {"letters": len(request.data["text"])}

    tool.run()


async def ask(token: str):
    response, id = asyncio.Future(), str(uuid4())
    client = EventClient(event_service_url=os.environ["SOORMA_EVENT_SERVICE_URL"], source="asker", agent_id="asker",
                         auth_token=token)

    @client.on_event("text.counted")
    async def show(event):
        if event.correlation_id == id and not response.done():
            response.set_result(event.data)

    await client.connect(["action-results"])
    for _ in range(6):
        await client.publish("text.count", "action-requests", {"text": "hello"}, correlation_id=id,
                             response_event="text.counted", user_id="ada", tenant_id="acme")
        if (await asyncio.wait([response], timeout=5))[0]:
            break
    await client.disconnect()
    print(response.result() if response.done() else "nobody answers")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["tokens", *names]:
            asyncio.run(tokens(names))
        case ["tool", token]:
            serve(token)
        case ["ask", token]:
            asyncio.run(ask(token))
