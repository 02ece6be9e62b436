import JSON
import Kit

extension SoormaIdentity {
    private static let tag = Tag(name: "Soorma: identity", label: "soorma_identity", asksWho: false, isSoorma: true)
    private static let id = Operation.Parameter.path("principal_id", .wanted, "The principal.")
    private static let subject = Schema.text(length: 1...255)
    private static let foreign = Operation.Answer.refusal(403, "The tenant is another one than that of `X-Tenant-ID`.")
    private static let principal = Operation.Content(
        schema: .object([
            .required("tenantDomainId", .name),
            .required("principalType", .name, "`user`, `service`, and the like."),
            .maybe("lifecycleState", .name, "All but `active` end its tokens."),
            .orNull("externalRef", subject, "Its name; agents use the name that their events have as source."),
        ]))
    private static let shown = Operation.Answer.ok(
        "The principal.",
        .object([
            .required("principal_id", .text()), .required("tenant_domain_id", .text()),
            .required("lifecycle_state", .text()),
        ]))
    private static let unknown = Operation.Answer.refusal(404, "The tenant has no such principal.")

    package static let routes: [Endpoint<SoormaIdentityRequest>] = [
        Endpoint(
            method: .post, path: "/v1/identity/onboarding", tag: tag, summary: "Make a tenant",
            about: "The SDK's `IDENTITY_SUPERUSER_API_KEY` is the operator's token.",
            body: Operation.Content(
                schema: .object([.orNull("bootstrapAdminExternalRef", subject)]), isRequired: false),
            answers: [
                .ok(
                    "The tenant, and the key of its administrator.",
                    .object([
                        .required("tenant_domain_id", .text()), .required("platform_tenant_id", .text()),
                        .required("bootstrap_admin_principal_id", .text()), .required("tenant_admin_api_key", .text()),
                        .required("status", .text()),
                    ]))
            ], make: { _, _, head in SoormaIdentityRequest(.onboard, head) }),
        Endpoint(
            method: .post, path: "/v1/identity/principals", tag: tag, summary: "Add a principal", body: principal,
            answers: [shown, foreign], make: { _, _, head in SoormaIdentityRequest(.createPrincipal, head) }),
        Endpoint(
            method: .put, path: "/v1/identity/principals/{principal_id}", tag: tag, summary: "Change a principal",
            parameters: [id], body: principal, answers: [shown, foreign, unknown],
            make: { path, _, head in SoormaIdentityRequest(.updatePrincipal(path["principal_id"] ?? ""), head) }),
        Endpoint(
            method: .post, path: "/v1/identity/principals/{principal_id}/revoke", tag: tag,
            summary: "End a principal and its tokens", parameters: [id],
            body: Operation.Content(schema: .object([]), isRequired: false), answers: [shown, unknown],
            make: { path, _, head in SoormaIdentityRequest(.revokePrincipal(path["principal_id"] ?? ""), head) }),
        Endpoint(
            method: .post, path: "/v1/identity/tokens/issue", tag: tag, summary: "Issue a token",
            about:
                "It is valid for all protocols and for its tenant's memory; a `user` reaches only its own. "
                + "It inherits the caller's denials and expiry.",
            body: Operation.Content(
                schema: .object([.required("principalId", .name), .maybe("issuanceType", .text(choices: ["platform"]))])
            ),
            answers: [
                .ok("The token.", .object([.required("token", .text()), .required("token_type", .text())])), unknown,
                .refusal(403, "The caller lacks a grant that the token would have, or may not claim the name."),
                .refusal(409, "The principal is not active, or its name belongs to another agent."),
            ], make: { _, _, head in SoormaIdentityRequest(.issueToken, head) }),
        Endpoint(
            method: .post, path: "/v1/identity/tenant-admin-credentials/rotate", tag: tag,
            summary: "Change an administrator's key", body: Operation.Content(schema: .object([]), isRequired: false),
            answers: [
                .ok(
                    "The new key. The old one has ended.",
                    .object([
                        .required("credential_id", .text()), .required("tenant_admin_api_key", .text()),
                        .required("status", .text()),
                    ]))
            ], make: { _, _, head in SoormaIdentityRequest(.rotateAdminKey, head) }),
    ]
}
