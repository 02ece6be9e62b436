import CRDT
import Gossip
import JSON

extension Transaction {
    /// Records a document in the node's `DecisionMarker`, so that a crash can be attributed to it.
    package func beginDeciding(_ document: @autoclosure () -> String) {
        guard let marker = settings.marker, case let name = document() else { return }
        marker.begin(name, version: documents.version(of: name) ?? 0)
    }
}

extension Transaction {
    /// Runs `work`, and reports the caller's writes to documents in it. Calls must not be nested.
    package mutating func observingWrites<Value>(
        _ work: (inout Transaction) throws -> Value
    ) rethrows -> (result: Value, writes: ObservedWrites) {
        let initial = ObservedWrites(by: caller)
        engine.kernel.currentRequest.observedWrites = initial
        defer { engine.kernel.currentRequest.observedWrites = nil }
        let result = try work(&self)
        return (result, engine.kernel.currentRequest.observedWrites ?? initial)
    }

    /// Runs `work`, and publishes an audit event unless an agent has changed only its own data.
    package mutating func auditUnlessOwn<Value>(
        _ type: String, _ data: JSONValue, _ work: (inout Transaction) throws -> Value
    ) throws(NodeError) -> Value {
        do {
            let (result, writes) = try observingWrites(work)
            if writes.needsAudit { audit(type, data) }
            return result
        } catch { throw NodeError(error) }
    }
}

/// Reports the conflicts that remain visible in a merged document, and so need no knowledge of the fault behind them.
///
/// The document's coordinator publishes the event together with the field `reported/<key>`, so no restart or new
/// coordinator repeats it. Two coordinators that cannot reach each other choose the same event id.
extension Transaction {
    package static let reportedPrefix = "reported/"

    package func isReported(_ key: String, in document: String) -> Bool {
        documents.value(of: Self.reportedPrefix + key, in: document) != nil
    }

    /// Publishes a `cluster.conflict` event. `key` identifies the conflict within its document.
    package mutating func report(_ conflict: Conflict, in document: String, as key: String) throws(NodeError) {
        let field = Self.reportedPrefix + key
        let name = Array("\(document)/\(field)".utf8)
        let id = UUID(computed: XXH64.hash(name.span.bytes), XXH64.hash(name.span.bytes, seed: 1))
        try atomically { tx in
            try tx.put(document, [.set(field: field, value: JSONValue.bool(true).encoded())])
            try tx.publish(
                topic: SystemTopic.cluster, Conflict.eventType, source: Name(tx.settings.name), id: id, conflict.json)
        }
        engine.partitions.count(conflict.kind)
    }
}
