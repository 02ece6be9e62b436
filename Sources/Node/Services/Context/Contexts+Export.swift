import CRDT
import Engine
import JSON
import Kit

extension Contexts {
    /// Calls `emit` with a line of `hypha data export` for each key of these namespaces, or of all if `namespaces` is nil.
    /// Keys that have expired but are still stored are included, with their `expires_at`.
    package static func export(
        _ namespaces: [Name]?, from documents: DocumentMap, emit: (JSONValue) throws -> Void
    ) throws {
        let all = documents.names(prefix: DocumentKind.context.prefix).map { Name(bytes: $0) }
        for namespace in all.sorted() where namespaces?.contains(namespace) ?? true {
            let fields = documents.fields(of: DocumentKind.context.name(namespace))
            for stored in try entries.entries(in: fields) {
                let entry = stored.value
                let line = JSONValue.members([
                    "kind": JSONValue.string("context"), "namespace": JSONValue.name(namespace),
                    "key": JSONValue.name(stored.key), "value": entry.value,
                    "agent_id": entry.agent.map(JSONValue.name), "updated_at": JSONValue.time(entry.atMs),
                    "expires_at": entry.untilMs.map(JSONValue.time),
                ])
                try emit(line)
            }
        }
    }
}
