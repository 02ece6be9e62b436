import CRDT
import Context
import Engine
import JSON

extension DataExport {
    /// Calls `emit` with a line for each context key of these namespaces, or of all if `namespaces` is nil.
    package static func context(of namespaces: [Name]?, from documents: DocumentMap, emit: (JSONValue) throws -> Void)
        throws
    {
        try Contexts.export(namespaces, from: documents, emit: emit)
    }
}
