import CRDT
import Engine
import JSON
import ServiceKit

/// Budgets, prices or limits on model calls.
package struct SettingKind: Sendable {
    fileprivate let unlocked: DocumentKind, locked: DocumentKind
    /// Locked settings have their own count, or a tenant could use it up to prevent a cap.
    package let limit: CountLimit

    package init(_ name: String, _ unlocked: DocumentKind, locked: DocumentKind, remedy: String) {
        (self.unlocked, self.locked) = (unlocked, locked)
        limit = CountLimit(name, 10_000, of: [unlocked], remedy: remedy)
    }

    /// The keys of all its documents.
    package func keys(_ tx: borrowing Transaction) -> [Name] {
        tx.keys(of: unlocked) + (tx.settings.tenant == nil ? [] : tx.keys(of: locked))
    }

    /// The documents that exist for a subject, the locked one first.
    package func documents(for subject: Name, _ tx: borrowing Transaction) -> [SettingDocument] {
        (tx.settings.tenant == nil ? [false] : [true, false]).map { SettingDocument(self, subject, isLocked: $0) }
            .filter { $0.exists(tx) }
    }

    /// The document that the caller writes. Throws 403 if a tenant's value is in conflict with the locked one.
    package func document(
        toSet subject: Name, _ tx: borrowing Transaction, conflicts: (_ locked: SettingDocument) throws -> Bool
    ) throws -> SettingDocument {
        if !tx.locksSettings, let first = documents(for: subject, tx).first, first.isLocked, try conflicts(first) {
            throw SettingDocument.lockedError
        }
        return SettingDocument(self, subject, isLocked: tx.locksSettings)
    }

    /// The first document that the caller may delete; nil if the subject has none at all.
    package func document(toDelete subject: Name, _ tx: borrowing Transaction) throws(NodeError) -> SettingDocument? {
        let all = documents(for: subject, tx)
        guard !tx.locksSettings else { return all.first }
        if all.last?.isLocked == true { throw SettingDocument.lockedError }
        return all.last
    }
}

/// The document of a budget, a price or a limit on model calls.
///
/// A setting that the cluster's operator makes inside a tenant is *locked*: the tenant can read it, and cannot change it.
/// It is a separate document beside the tenant's. So a tenant that writes at a node which has not received the lock, for
/// example in a partition, can neither overwrite it nor delete its ledgers.
package struct SettingDocument: Sendable {
    /// No client can choose a key that begins with this (`Spending.exactName`).
    private static let lockPrefix = "*"
    static let lockedError = NodeError.forbidden(
        "the cluster's operator has locked this setting for the tenant; ask that operator to change it")

    private let kind: SettingKind
    package let subject: Name, isLocked: Bool

    init(_ kind: SettingKind, _ subject: Name, isLocked: Bool) {
        (self.kind, self.subject, self.isLocked) = (kind, subject, isLocked)
    }

    package init(_ kind: SettingKind, key: Name) {
        let isLocked = key.text.utf8.starts(with: Self.lockPrefix.utf8)
        self.init(kind, isLocked ? Name(bytes: key.text.utf8.dropFirst()) : key, isLocked: isLocked)
    }

    /// Identifies it in ledgers and permits.
    package var key: Name { isLocked ? "\(Self.lockPrefix)\(subject)" : subject }
    package var name: String { (isLocked ? kind.locked : kind.unlocked).name(key) }

    package func exists(_ tx: borrowing Transaction) -> Bool { tx.documents.exists(name) }

    package func read<Value>(_ field: Stored<Value>, _ tx: borrowing Transaction) throws(NodeError) -> Value? {
        guard isLocked else { return try field.value(of: key, tx) }
        return try field.value(in: tx.documents.fields(of: name))
    }

    package func put(_ changes: [DocumentMap.Change], _ tx: inout Transaction) throws(NodeError) -> Reply {
        let isNew = !exists(tx)
        if isNew, isLocked {
            try tx.checkCapacity(kind.limit, for: .operator, held: 0, total: tx.keys(of: kind.locked).count)
        }
        return Reply(status: isNew ? 201 : 200, stamp: try tx.putOrCreate(name, changes))
    }
}

extension Transaction {
    /// Whether the caller is the cluster's operator inside a tenant. Only the token of the cluster's key can enter one.
    var locksSettings: Bool { if case .key? = caller.identity { settings.tenant != nil } else { false } }
}

extension JSONField {
    package static func locked(_ isLocked: @escaping @Sendable (Record) -> Bool) -> Self {
        computed("locked", isLocked, .bool, "In a tenant: only the cluster's operator can change it.")
            .omitting(json: "false")
    }
}
