import CRDT
import Engine
import JSON
import ServiceKit

extension Access {
    package static let exports = [
        ExportRule(.access) { document, options, tx in
            let key = document.key.text
            if let name = key.dropping(prefix: tenantPrefix) { return try decide(tenant: Name(name), document, tx) }
            // The others are tokens, and the signers that the cluster trusts with them.
            guard key.hasPrefix(Role.prefix) else { return .omitted(reason: ImportExclusion.login.reason) }
            _ = try Role.storedLimits.value(in: document.stored)
            return options.copy(document, tx)
        }
    ]

    private static func decide(
        tenant name: Name, _ document: ExportedDocument, _ tx: borrowing Transaction
    ) throws -> ImportDecision {
        let tenant = Tenant(name: name)
        try tenant.validate()
        let number = document.contents.count { $0.name.hasPrefix("removed.") } + 1
        let exists = Tenant.all(tx.documents).contains { $0.name == name }
        // A later tenant of the same name may be another customer.
        let ownNumber = document.isFromThisCluster(tx) ? number : 1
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
