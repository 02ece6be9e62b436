import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The effect that a revocation of the cluster key would have on the tokens of the cluster and of its tenants.
package struct CutoffPlan {
    /// A valid token.
    struct Entry: JSONView {
        let token: Token, tenant: String?

        static let fields: [JSONField<Self>] = [
            .inline(computed: \.token), .computed("tenant", \.tenant, .optional(.text)).omittingNull,
        ]
    }

    package struct Preview: JSONView {
        fileprivate var ending: [Entry] = [], kept: [Entry] = [], isTruncated = false

        package static let fields: [JSONField<Self>] = [
            .computed("ending", \.ending, .record, "The valid tokens that would end, as far as this node knows them."),
            .computed("kept", \.kept, .record, "The tokens of `keep`."),
            .computed("truncated", \.isTruncated, .bool, "Whether `ending` has only the first 10,000 tokens."),
        ]
    }

    private static let maximumListed = 10_000

    private let own: DocumentMap, tenants: [String: DocumentMap]
    private let cutoff: TokenCutoff?
    private let nowMs: UInt64
    private var kept: [String: Entry] = [:]

    /// - Parameter keep: The ids of the tokens to keep, with `TENANT.` before those of a tenant.
    /// - Parameter tenants: The documents of each tenant.
    /// - Throws: 404 if one of these tokens is unknown; 409 if it has ended, or would end with its parent.
    package init(keep: [String], tenants: [String: DocumentMap], _ tx: borrowing Transaction) throws(NodeError) {
        (own, self.tenants, cutoff, nowMs) = (tx.documents, tenants, tx.cluster.tokenCutoff, tx.nowMs)
        for name in keep { kept[name] = try validToken(named: name) }
        for name in keep { try checkParent(of: name, authorities: tx.settings.signers[.certificates] ?? []) }
    }

    /// Refuses a kept token that would end with its parent.
    private func checkParent(of name: String, authorities: Set<String>) throws(NodeError) {
        guard let entry = kept[name], let parent = entry.token.lineage.parent else { return }
        guard authorities.isDisjoint(with: parent.signers) else {
            throw .conflict(
                "token \(name.shown) was created with a client certificate, so it cannot be kept; leave it out")
        }
        guard let id = parent.tokenID.map({ TokenCutoff.name(of: $0, in: entry.tenant) }), kept[id] == nil else {
            return
        }
        throw .conflict("token \(name.shown) works only while its parent \(id.shown) does; keep both, or neither")
    }

    private func documents(of tenant: String?) -> DocumentMap? {
        guard let tenant else { return own }
        return tenants[tenant]
    }

    private func isValid(_ token: Token, in tenant: String?) -> Bool {
        !token.isOver(atMs: nowMs) && cutoff?.ends(token, in: tenant) != true
    }

    private func validToken(named name: String) throws(NodeError) -> Entry {
        let parts = name.split(separator: ".", maxSplits: 1, omittingEmptySubsequences: false).map { String($0) }
        let tenant = parts.count == 2 ? parts[0] : nil
        guard let documents = documents(of: tenant), let token = try Token(Name(parts.last ?? ""), documents) else {
            throw .notFound("there is no token \(name.shown) to keep; a dry run (--dry-run) shows the ids")
        }
        guard isValid(token, in: tenant) else {
            throw .conflict("token \(name.shown) has ended, so it cannot be kept; leave it out")
        }
        return Entry(token: token, tenant: tenant)
    }

    package func preview() -> Preview {
        var preview = Preview(kept: kept.sorted { $0.key < $1.key }.map(\.value))
        for tenant in [nil] + tenants.keys.sorted().map(Optional.some) {
            guard let documents = documents(of: tenant) else { continue }
            for id in Access.names(Token.prefix, documents) where kept[TokenCutoff.name(of: id, in: tenant)] == nil {
                // Skip an unreadable token. It cannot be used, and must not prevent the revocation.
                guard let token = try? Token(id, documents), isValid(token, in: tenant) else { continue }
                guard preview.ending.count < Self.maximumListed else {
                    preview.isTruncated = true
                    return preview
                }
                preview.ending.append(Entry(token: token, tenant: tenant))
            }
        }
        return preview
    }
}
