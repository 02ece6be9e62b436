import CRDT
import Gossip
import JSON

// The access of services to signals: reading, watching and adjusting them.

extension LogReader {
    package var signals: SignalMap { _read { yield engine.learning.signals.map } }

    /// The signals that an event has changed, as the API shows them now, each with the canonical text of its scope.
    package func signals(changedAt position: Int) -> [(scope: [UInt8], json: [UInt8])] {
        let atMs = engine.kernel.cluster.stampMs(reaction.now)
        return engine.kernel.readEvent(at: position) { json in
            var found: [(scope: [UInt8], json: [UInt8])] = []
            guard let view = EventView(json) else { return found }
            view.eachPattern(json) { pattern in
                let key = SignalFeed.Key(scope: json.extracting(view.address).array, pattern: pattern.array)
                var text: [UInt8] = []
                append(engine.learning.signals.entry(key, atMs: atMs), into: &text)
                found.append((key.scope, text))
            }
            return found
        }
    }

    /// Appends a signal as the API shows it.
    package func append(_ signal: SignalMap.Entry, into out: inout [UInt8]) {
        signal.append(with: engine.learning.signals.defaults, engine.kernel.documents.leads, into: &out)
    }
}

extension Connections {
    /// Sends a session the changes of the signals in the scopes of these filters.
    package mutating func watchSignals(_ session: SessionID, _ filters: [Filter]) throws(NodeError) {
        try engine.learning.watch(filters, by: session)
        // A command can still run after its session has ended.
        if engine.sessions[session] == nil { stopWatchingSignals(session) }
    }

    package mutating func stopWatchingSignals(_ session: SessionID) { engine.learning.endWatch(of: session) }
}

extension EventWriter {
    /// Publishes a SEMP event for a signal in the node's name. `value` is the amount by which a reward or penalty changes the
    /// strength, and `trace` names the cause.
    package mutating func emit(
        _ type: SEMPType, for pattern: String, in scope: String, value: Double, trace: String
    ) throws(NodeError) {
        var payload: JSONValue = ["pattern": .string(pattern)]
        if type.adjustsSignals {
            payload = payload.overwritten(by: ["value": .number("\(value)"), "alpha": .number(1)])
        }
        let event = JSONValue.members([
            "type": .string(type.word.description), "scope": .string(scope), "trace_id": .string(trace),
            "agent_id": .string(engine.kernel.settings.name), "payload": payload,
        ]).encoded()
        let draft = try SEMPDraft(try SEMPFields(event.span.bytes), event.span.bytes)
        let id = engine.kernel.newID()
        try engine.writeEvent(draft, event.span.bytes, id: id, patterns: [JSONText.canonical(pattern)], &reaction)
        engine.kernel.counters.announced += 1
    }
}
