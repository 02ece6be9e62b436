import CRDT

/// Records which document a service is processing, in a place that survives a crash of the process.
///
/// A document that crashes one node would also crash every node that takes over, and every restart. The server
/// implements this protocol. If it finds the marker still set at the next start, it reports a `CrashRecord`, and the
/// `Quarantine` service isolates the document.
package protocol DecisionMarker: AnyObject, Sendable {
    /// Records that processing of a document begins, replacing the previous mark. See `DocumentMap.version`.
    func begin(_ document: String, version: UInt64)
    /// Clears the mark.
    func end()
}

/// A crash of the process while a service was processing a document.
package struct CrashRecord: Hashable, Sendable {
    /// A random id, so that a crash is counted once even if it is reported several times.
    package let id: UInt64
    package let document: String

    package init(id: UInt64, document: String) { (self.id, self.document) = (id, document) }
}

extension DocumentKind {
    /// The crash records of documents. The key is the name of the document that was being processed.
    package static let quarantine = DocumentKind(rawValue: "quarantine")
}
