"""Cases for settings, which need a grant beyond the role `agent`."""

import json
import uuid
from datetime import UTC, datetime

from support.exhaustion.table import Section
from support.probes.inputs import DELETE, POST, PUT


def first_id(c, field: str = "id") -> str:
    return json.loads(c.taken[0].body)[field]


def setting(path: str, body: dict) -> dict:
    """The requests for items that `PUT` creates and `DELETE` removes."""
    return {"take": lambda c, n: PUT(f"{path}/{c.name}-{n}", body), "back": lambda c: DELETE(f"{path}/{c.name}-0")}


def purge_until_now(c):
    c.must(*(POST("/api/purges", {"topic": topic, "cutoff_at": datetime.now(UTC).isoformat()}) for topic in (">", "hypha.>")))


MODEL_SETTINGS = "budgets; prices; limits on model calls"

case = Section("Models and programs")
case.count("budgets", MODEL_SETTINGS, grants=("write cluster budgets",), says="delete some", **setting("/api/budgets/agent", {"tokens": 1}))
case.count("prices", MODEL_SETTINGS, grants=("write cluster prices",), says="DELETE /api/prices/{model}", **setting("/api/prices", {"input": 1}))
case.count("model_limits", MODEL_SETTINGS, grants=("write cluster budgets",), says="delete some",
           **setting("/api/model-limits/agent", {"concurrency": 1}))

RETENTION = ("manage cluster retention",)

case = Section("Retention")
case.count("retention_policies", "policies", grants=RETENTION, says="DELETE /api/retention/{topic}", **setting("/api/retention", {}))
case.count("purged_patterns", "purged patterns; erased ids", grants=RETENTION,
           take=lambda c, n: POST("/api/purges", {"topic": c.item(n)}),
           says="purge a wider pattern", back=lambda c: POST("/api/purges", {"topic": f"{c.name}.*"}))
case.count("erased_ids", "purged patterns; erased ids", grants=RETENTION,
           take=lambda *_: DELETE(f"/api/events/{uuid.uuid4()}"), says="purge both > and hypha.>", back=purge_until_now)


def onboard(c):
    """The caller becomes the administrator of a Soorma tenant."""
    tenant = c.t.send(POST("/v1/identity/onboarding", {}))
    c.place, c.token = tenant["tenant_domain_id"], c.token and tenant["tenant_admin_api_key"]


def identity(c, path: str, body: dict) -> bytes:
    return POST(f"/v1/identity/{path}", body, headers=(f"X-Tenant-ID: {c.place}",))


OPERATOR = ("operator",)

case = Section("Access control")
case.count("tokens", "valid tokens", grants=("manage cluster access",), take=lambda c, n: POST("/api/access/tokens", {"subject": c.item(n)}),
           says="revoke unused ones", back=lambda c: DELETE(f"/api/access/tokens/{first_id(c)}"))
case.count("principals", "principals of Soorma's identity service", prepare=onboard,
           take=lambda c, n: identity(c, "principals", {"tenantDomainId": c.place, "principalType": "user", "externalRef": c.item(n)}),
           says="revoke unused ones", back=lambda c: identity(c, f"principals/{first_id(c, 'principal_id')}/revoke", {}))
case("roles", "roles; tenants", callers=OPERATOR, share=1_000, slow=True, says="remove one", **setting("/api/access/roles", {"grants": []}))
case("tenants", "roles; tenants", callers=OPERATOR, share=64, node={"keyed": True}, says="remove one", **setting("/api/access/tenants", {}))

case = Section("Nodes and links")
case("cluster_keys", "keys of a cluster", callers=OPERATOR, share=7, status=409, node={"keyed": True},
     take=lambda *_: POST("/api/cluster/keys"), says="drop one", back=lambda c: DELETE(f"/api/cluster/keys/{first_id(c)}"))
