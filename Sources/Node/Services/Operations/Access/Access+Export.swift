import CRDT
import Engine
import JSON
import ServiceKit

extension Access {
    /// The field of a token that was imported as expired, because the import did not accept tokens.
    private static let withheld = Stored(.access, "withheld", .bool)

    package static let exports = [
        ExportRule(.access) { document, options, tx in
            let key = document.key.text
            if let id = key.dropping(prefix: Token.prefix) { return try decide(token: Name(id), document, options, tx) }
            if let name = key.dropping(prefix: tenantPrefix) {
                return try decide(tenant: Name(name), document, options, tx)
            }
            if key.hasPrefix(Role.prefix) {
                _ = try Role.storedLimits.value(in: document.stored)
                return options.copy(document, tx)
            }
            guard document.name == SignerRecord.document else { throw NodeError.invalid("\(key.shown) is unknown") }
            // Only the removals of signers apply to other nodes. This cluster may have trusted its own ones again.
            let removed = document.filter {
                !$0.name.hasPrefix(SignerRecord.nodes.prefix) && !options.applied.covers($0.stamp)
                    && !SignerRecord.isRemovedAnywhere($0.name, tx)
            }
            return removed.contents.isEmpty ? .present : .write { try removed.write(&$0) }
        }.with {
            $0.warning = { document, tx in
                guard let id = document.key.text.dropping(prefix: Token.prefix),
                    try withheld.value(of: document.key, tx) == true,
                    let token = try Token(Name(id), tx.documents), token.revokedMs == nil, token.untilMs <= tx.nowMs
                else { return nil }
                return "cannot log in; --tokens makes it as valid as it was in the export"
            }
        }
    ]

    /// The other cluster may have revoked a token after the export. By default it therefore arrives expired, which
    /// refuses its holder, and lets the workflows and schedules of its subject continue.
    private static func decide(
        token id: Name, _ document: ExportedDocument, _ options: ImportOptions, _ tx: borrowing Transaction
    ) throws -> ImportDecision {
        typealias Field = Token.Field
        guard let token = try Token(id, fields: document.stored) else {
            throw NodeError.invalid("the token has no subject or digest; export it again")
        }
        guard let known = try Token(id, tx.documents) else {
            return .writeOnce(else: "it was revoked or has expired; create a new token") { tx in
                try document.write(&tx)
                guard !options.acceptsTokens, token.revokedMs == nil, token.untilMs > tx.nowMs else { return }
                // The time is not the present, because the clocks of other nodes may be behind.
                let until = Field.until.set(min(token.untilMs, tx.nowMs - min(tx.nowMs, 60_000)))
                try tx.put(document.name, [until, Field.lifetime.unset, withheld.set(true)], for: document.owner)
            }
        }
        switch (known.revokedMs, token.revokedMs) {
        case (.some, nil): return .omitted(reason: "it was revoked; create a new token")
        case (nil, .some):
            let revocation = document.filter { [Field.revoked.name, Field.superseded.name].contains($0.name) }
            return .write { try revocation.write(&$0) }
        case (.some, .some): return .present
        case (nil, nil):
            if token.untilMs < known.untilMs, try hasLaterExpiry(document, options, tx) {
                let changes = [Field.until.set(token.untilMs), Field.lifetime.unset]
                return .write { try $0.put(document.name, changes, for: document.owner) }
            }
            guard options.acceptsTokens, try withheld.value(of: document.key, tx) == true, !document.isStored(tx) else {
                return .present
            }
            return .write { try document.replace(&$0) }
        }
    }

    /// Whether an operator has set the exported token's expiry after that of this cluster's copy.
    private static func hasLaterExpiry(_ token: ExportedDocument, _ options: ImportOptions, _ tx: borrowing Transaction)
        throws(NodeError) -> Bool
    {
        let name = Token.Field.until.name
        guard try withheld.value(in: token.stored) != true,
            let stamp = token.contents.first(where: { $0.name == name })?.stamp, !options.applied.covers(stamp)
        else { return false }
        return !tx.documents.fields(of: token.name).contains { $0.name == name && $0.stamp > stamp }
    }

    private static func decide(
        tenant name: Name, _ document: ExportedDocument, _ options: ImportOptions, _ tx: borrowing Transaction
    ) throws -> ImportDecision {
        let tenant = Tenant(name: name)
        try tenant.validate()
        let number = document.contents.count { $0.name.hasPrefix("removed.") } + 1
        let exists = Tenant.all(tx.documents).contains { $0.name == name }
        // A later tenant of the same name may be another customer.
        let ownNumber = options.isFromThisCluster(document) ? number : 1
        guard generation(name, tx.documents) == ownNumber,
            document.contents.contains(where: { $0.name.hasPrefix("created.\(number).") })
        else {
            let remedy = exists ? "; this cluster has one of that name, so remove it if it is the same" : ""
            return .omitted(reason: "the tenant was removed" + remedy)
        }
        guard !exists else { return .present }
        return .write { tx in _ = try tx.with(Access.self) { try $0.create(tenant, &$1) } }
    }
}
