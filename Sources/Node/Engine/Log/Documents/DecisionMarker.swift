/// Records which document a node is deciding, in a place that survives the death of its process.
///
/// A document whose decision crashes a node would crash each node that takes over, and each restart. The shell
/// implements this protocol and reports a marker that was left set as a `Death` at the next start. The service
/// `Quarantine` then sets the document aside.
package protocol DecisionMarker: AnyObject, Sendable {
    /// Marks the start of a decision. It replaces the previous mark.
    func begin(_ kind: DocumentKind, key: [UInt8])
    /// Marks that no decision is in progress.
    func end()
}

/// The end of a process while it decided a document.
package struct Death: Hashable, Sendable {
    /// A random number, so that a death counts once however often it is reported.
    package let id: UInt64
    package let document: String

    package init(id: UInt64, document: String) { (self.id, self.document) = (id, document) }
}

extension DocumentKind {
    /// The deaths of nodes while they decided one other document. The key is that document's name.
    package static let quarantine = DocumentKind(rawValue: "quarantine")
}
