/// Records which document a node is deciding, in a place that survives the death of its process.
///
/// A document whose decision crashes a node would crash each node that takes over, and each restart. The server
/// implements this protocol and reports a marker that was left set as a `Death` at the next start. The service
/// `Quarantine` then isolates the document.
package protocol DecisionMarker: AnyObject, Sendable {
    /// Marks the start of a decision. It replaces the previous mark.
    func begin(_ kind: DocumentKind, key: [UInt8])
    /// Marks that no decision is in progress.
    func end()
}

/// A process crash that occurred while a document was being decided.
package struct Death: Hashable, Sendable {
    /// A random number, so that a death counts once however often it is reported.
    package let id: UInt64
    package let document: String

    package init(id: UInt64, document: String) { (self.id, self.document) = (id, document) }
}

extension DocumentKind {
    /// Records the crashes that occurred while another document was being decided. The key is that document's name.
    package static let quarantine = DocumentKind(rawValue: "quarantine")
}
