import CRDT
import JSON

/// The account to which memory, items, buffers and processor time are charged.
///
/// An owner is normally the subject of a credential, so all tokens of one agent share it. Callers who can make up
/// names must not gain a share with each: those without a credential are one owner, and so are the subjects
/// `TENANT.NAME` that the administrator of an identity service creates, where `TENANT` is a UUID.
package struct Owner: Hashable, Comparable, Sendable {
    /// The name that documents store. It is empty for `Owner.operator`.
    package let key: Name

    /// All operators, and the nodes themselves. This owner has no share, and may use the reserve of each `Quota`.
    package static let `operator` = Owner(key: "")
    package static let anonymous = Owner(key: "anonymous")

    package init(key: Name) { self.key = key }

    /// The owner of a caller who is not an operator.
    package init(subject: String, isAuthenticated: Bool) {
        guard isAuthenticated, !subject.isEmpty else {
            self = .anonymous
            return
        }
        key = Self.tenant(of: subject) ?? Name(subject)
    }

    /// The tenant at the start of a name of the form `TENANT.NAME`.
    package static func tenant(of name: String) -> Name? {
        var name = name
        return name.withUTF8 { bytes in
            guard bytes.count > 36, bytes[36] == UInt8(ascii: ".") else { return nil }
            let head = UnsafeRawBufferPointer(rebasing: UnsafeRawBufferPointer(bytes)[..<36])
            return UUID(head.bytes) == nil ? nil : Name(bytes: head)
        }
    }

    /// Whether a credential with this subject would pass for a built-in owner in logs and reports. Only an operator may
    /// have one.
    package static func isReserved(_ subject: Name) -> Bool {
        subject == Owner.operator.name || subject == anonymous.name
    }

    package init(_ stored: DocumentMap.Owner?) { key = Name(stored?.name ?? "") }

    package var stored: DocumentMap.Owner? { isOperator ? nil : DocumentMap.Owner(name: key.text) }
    package var isOperator: Bool { key.isEmpty }
    /// The name in errors and reports.
    package var name: Name { isOperator ? "operator" : key }

    package static func < (a: Owner, b: Owner) -> Bool { a.key < b.key }
}
