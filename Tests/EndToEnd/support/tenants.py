"""Tenants of a cluster, and of Soorma's identity service."""

import base64
import json

import pytest

from support.access import Guarded, bearer, fetch
from support.cluster import poll


class Tenant:
    """A tenant of Soorma's identity service, with its administrator's key."""

    def __init__(self, node):
        made = node.post("/v1/identity/onboarding", {}).json()
        self.node, self.id = node, made["tenant_domain_id"]
        self.header, self.admin = {"X-Tenant-ID": self.id}, bearer(made["tenant_admin_api_key"])

    def issue(self, name: str, type: str = "service", caller=None) -> tuple[int, dict]:
        """Creates a principal. Returns the status of the request for its token, and the headers that use the token."""
        body = {"tenantDomainId": self.id, "principalType": type, "externalRef": name}
        self.principal = json.loads(fetch(self.node, "POST", "/v1/identity/principals", self.admin | self.header, None, body)[1])
        code, text = fetch(self.node, "POST", "/v1/identity/tokens/issue", (caller or self.admin) | self.header, None,
                         {"principalId": self.principal["principal_id"]})
        return code, bearer(json.loads(text).get("token", "")) | self.header


SHARED_KEY = b"k" * 32


@pytest.fixture
def acme_cluster(tmp_path):
    """Three durable nodes that accept JSON Web Tokens, with the tenant acme."""
    keys = tmp_path / "jwks"
    keys.write_text(json.dumps({"keys": [{"kty": "oct", "k": base64.urlsafe_b64encode(SHARED_KEY).decode().rstrip("=")}]}))
    made = Guarded(tmp_path, durable=True)
    for node in made:
        node.command += ["--jwks", str(keys)]
    try:
        made.start().operate("tenant", "create", "acme")
        yield made
    finally:
        made.stop()


def in_acme(node) -> dict[str, str]:
    return dict(node.session.headers) | {"Hypha-Tenant": "acme"}


def store(cluster, key: str, copies: int = 3):
    poll(lambda: fetch(cluster[0], "PUT", f"/api/context/plans/{key}?ack={copies}", in_acme(cluster[0]), None, {"value": 1})[0] in (200, 201),
         20, f"{key} is stored")
