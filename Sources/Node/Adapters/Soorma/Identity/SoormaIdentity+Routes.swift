import Access
import Engine
import JSON
import ServiceKit
import Soorma

extension SoormaIdentity {
    private static let tag = Tag("Soorma: identity", label: "soorma_identity", readsAgent: false, dialect: .soorma)
    private static let foreign = "The tenant differs from that of `X-Tenant-ID`."
    private static let unknown = "The tenant has no such principal."

    /// All handlers but the first check the grant `manage cluster identity.TENANT`.
    package static let routes: [Route<Self>] = [
        Route(
            .post, "/v1/identity/onboarding", "Create a tenant",
            about: "The SDK's `IDENTITY_SUPERUSER_API_KEY` is the operator's token.", tag: tag,
            needs: [.manage("access")], audit: .byHandler(["principal.set", "token.created"])
        ) { .ok(try onboard($1, &$2)) }.with { $0.attachment = NewToken.self },
        Route(
            .post, "/v1/identity/principals", "Add a principal", tag: tag, needs: [], statuses: [403: foreign],
            audit: .byHandler(["principal.set"])
        ) {
            .ok(try save($1, as: nil, &$2))
        },
        Route(
            .put, "/v1/identity/principals/{principal_id}", "Update a principal", tag: tag, needs: [],
            statuses: [403: foreign, 404: unknown], audit: .byHandler(["principal.set", "token.revoked"])
        ) { (_, update: Update, tx) in .ok(try save(update.draft, as: update.id, &tx)) },
        Route(
            .post, "/v1/identity/principals/{principal_id}/revoke", "Revoke a principal and its tokens", tag: tag,
            needs: [], statuses: [404: unknown], audit: .byHandler(["principal.set", "token.revoked"])
        ) { .ok(try revoke($1, &$2)) },
        Route(
            .post, "/v1/identity/tokens/issue", "Issue a token",
            about:
                "It is valid only on Soorma's routes, for its tenant. A `user` can access only its own memory and events. "
                + "It inherits the caller's denials and expiry.", tag: tag, needs: [],
            statuses: [
                403: "The caller lacks a grant that the token would have.", 404: unknown,
                409: "The principal is not active.",
            ], audit: .byHandler(["token.created"])
        ) { .ok(try issueToken($1, &$2)) }.with { $0.attachment = NewToken.self },
        Route(
            .post, "/v1/identity/tenant-admin-credentials/rotate", "Rotate an administrator's key", tag: tag, needs: [],
            statuses: [200: "The new key. The old one is revoked."],
            audit: .byHandler(["token.created", "token.revoked"])
        ) { .ok(try rotateKey($1, &$2)) }.with { $0.attachment = NewToken.self },
    ]
}

private let subject = JSONType<Name>.name(bytes: 1...255)

// MARK: - Requests

struct Onboarding: SoormaBody {
    var name: Name?
    static let fields: [JSONField<Self>] = [.field("bootstrapAdminExternalRef", \.name, .optional(subject))]
}

struct PrincipalDraft: SoormaBody {
    var tenant: Name = "", type: Name = "", state: Name = "active", name: Name?, tenancy = Tenancy()

    static let fields: [JSONField<Self>] = [
        .required("tenantDomainId", \.tenant, .name),
        .required("principalType", \.type, .name, "`user`, `service`, and the like."),
        .field("lifecycleState", \.state, .name, "Any state but `active` revokes its tokens."),
        .field("externalRef", \.name, .optional(subject), "Its name. For an agent, the `source` of its events."),
        .inline(\.tenancy),
    ]
}

private struct Update: SoormaBody {
    var id: Name = "", draft = PrincipalDraft()
    static let fields: [JSONField<Self>] = [
        .required("principal_id", \.id, .anyName, "The principal's id."), .inline(\.draft),
    ]
}

/// A request whose body is optional and not used.
struct TenantRequest: JSONRecord {
    var tenancy = Tenancy(), body: JSONValue = [:]
    static let fields: [JSONField<Self>] = [.inline(\.tenancy), .body(\.body, .object, isRequired: false)]
}

struct Revocation: JSONRecord {
    var id: Name = "", request = TenantRequest()
    static let fields: [JSONField<Self>] = [
        .required("principal_id", \.id, .anyName, "The principal's id."), .inline(\.request),
    ]
}

struct TokenRequest: SoormaBody {
    var principal: Name = "", issuance = "platform", tenancy = Tenancy()

    static let fields: [JSONField<Self>] = [
        .required("principalId", \.principal, .name), .inline(\.tenancy),
        .field(
            "issuanceType", \.issuance,
            .oneOf(["platform"]).converting(
                expecting:
                    "platform: this cluster issues only platform tokens; "
                    + "use --jwks to accept tokens from other issuers",
                read: { $0 }, write: { $0 })),
    ]
}

// MARK: - Responses

struct NewTenant: JSONView {
    let tenant: Name, admin: Name, key: String

    static let fields: [JSONField<Self>] = [
        .computed("tenant_domain_id", \.tenant, .anyName), .computed("platform_tenant_id", \.tenant, .anyName),
        .computed("bootstrap_admin_principal_id", \.admin, .anyName), .computed("tenant_admin_api_key", \.key, .text),
        .computed("status", { _ in "active" }, .text),
    ]
}

struct IssuedToken: JSONView {
    let token: String

    static let fields: [JSONField<Self>] = [
        .computed("token", \.token, .text), .computed("token_type", { _ in "Bearer" }, .text),
    ]
}

struct RotatedKey: JSONView {
    let id: String, key: String

    static let fields: [JSONField<Self>] = [
        .computed("credential_id", \.id, .text), .computed("tenant_admin_api_key", \.key, .text),
        .computed("status", { _ in "active" }, .text),
    ]
}
