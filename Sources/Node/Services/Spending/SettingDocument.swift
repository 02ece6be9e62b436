import CRDT
import Engine
import JSON
import Kit

/// The document of a budget, a price or a limit on model calls.
///
/// A setting that the cluster's operator makes inside a tenant is *locked*: the tenant can read it, and cannot change it.
/// It is a separate document, which takes precedence over the tenant's. So a tenant that writes at a node which has not
/// received the lock, for example in a partition, can neither overwrite it nor delete its ledgers.
package struct SettingDocument: Sendable {
    /// No client can choose a key that begins with this (`Spending.exactName`).
    private static let lockPrefix = "*"

    private let kind: DocumentKind, subject: Name
    package let isLocked: Bool

    /// The document that is in force for a subject. It may not exist.
    package init(_ kind: DocumentKind, _ subject: Name, _ tx: borrowing Transaction) {
        (self.kind, self.subject) = (kind, subject)
        isLocked = tx.settings.tenant != nil && tx.documents.exists(kind.name(Self.lockedKey(subject)))
    }

    /// The document that the caller writes. Throws 403 if the setting is locked against it.
    package init(toChange kind: DocumentKind, _ subject: Name, _ tx: borrowing Transaction) throws(NodeError) {
        (self.kind, self.subject) = (kind, subject)
        // Only the token of the cluster's key can enter a tenant from outside.
        isLocked = if case .key? = tx.caller.credential { tx.settings.tenant != nil } else { false }
        guard !isLocked, Self(kind, subject, tx).isLocked else { return }
        throw .forbidden(
            "the cluster's operator has locked this setting for the tenant; ask that operator to change it")
    }

    private static func lockedKey(_ subject: Name) -> Name { "\(lockPrefix)\(subject)" }

    package static func subject(ofKey key: Name) -> Name {
        key.text.dropping(prefix: lockPrefix).map { Name($0) } ?? key
    }

    /// The subjects of all settings of a kind.
    package static func subjects(of kind: DocumentKind, _ tx: borrowing Transaction) -> [Name] {
        Set(tx.keys(of: kind).map(subject(ofKey:))).sorted()
    }

    package var key: Name { isLocked ? Self.lockedKey(subject) : subject }

    package func exists(_ tx: borrowing Transaction) -> Bool { tx.documents.exists(kind.name(key)) }

    /// Writes the setting. A locked one replaces the tenant's.
    package func put(_ changes: [DocumentMap.Change], _ tx: inout Transaction) throws(NodeError) -> Reply {
        let isNew = !Self(kind, subject, tx).exists(tx)
        var stamp = try tx.putOrCreate(kind.name(key), changes)
        if isLocked, tx.documents.exists(kind.name(subject)) { stamp = try tx.put(kind.name(subject), [.remove]) }
        return Reply(status: isNew ? 201 : 200, stamp: stamp)
    }

    /// Deletes a setting that exists, whether it is locked or not.
    package func remove(_ tx: inout Transaction) throws(NodeError) -> HybridTimestamp {
        let current = Self(kind, subject, tx)
        if current.isLocked, tx.documents.exists(kind.name(subject)) { try tx.put(kind.name(subject), [.remove]) }
        return try tx.put(kind.name(current.key), [.remove])
    }
}

extension JSONField {
    package static func locked(_ isLocked: @escaping @Sendable (Record) -> Bool) -> Self {
        computed("locked", isLocked, .bool, "In a tenant: only the cluster's operator can change it.")
            .omitting(json: "false")
    }
}
