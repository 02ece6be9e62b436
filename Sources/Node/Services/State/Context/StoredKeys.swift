import CRDT
import Engine
import JSON
import ServiceKit

/// The keys of a namespace that have a prefix, for services that keep their data in shared context. It checks no grant.
package struct StoredKeys: Sendable {
    package let namespace: Name, prefix: String

    package init(in namespace: Name, prefix: String) { (self.namespace, self.prefix) = (namespace, prefix) }

    private var document: String { DocumentKind.context.name(namespace) }
    private var fieldPrefix: String { Contexts.entries.prefix + prefix }

    /// The first keys in their order, without the prefix.
    package func names(limit: Int = 1 << 20, _ tx: borrowing Transaction) -> [String] {
        let fields = tx.documents.fieldNames(
            of: document, prefix: fieldPrefix, after: nil, isAscending: true, limit: limit)
        tx.meter.charge(steps: tx.documents.fieldCount(of: document) / 2 + 4 * fields.count)
        return fields.map { $0.dropping(bytes: fieldPrefix.utf8.count) }
    }

    package func isEmpty(_ tx: borrowing Transaction) -> Bool { names(limit: 1, tx).isEmpty }

    package func value(of name: String, _ tx: borrowing Transaction) throws(NodeError) -> JSONValue? {
        try Contexts.Key(namespace, Name(prefix + name)).entry(tx)?.value
    }

    /// Nil if the key does not exist.
    package func stamp(of name: String, _ tx: borrowing Transaction) -> HybridTimestamp? {
        Contexts.Key(namespace, Name(prefix + name)).stamp(tx)
    }

    package func writer(of name: String, _ tx: borrowing Transaction) -> Owner {
        Owner(tx.documents.owner(of: fieldPrefix + name, in: document))
    }
}
