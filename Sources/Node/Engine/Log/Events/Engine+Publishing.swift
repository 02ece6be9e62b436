import CRDT
import Gossip
import JSON

extension Engine {
    /// Publishes a bus event of this node's own, which tells everybody that something has happened. `source` is the agent
    /// that did it. `data` holds `eventType`, these fields and `timestamp`. Events with one `correlation` are found together;
    /// `replies` is the topic on which this node waits for an answer; `subject` is described at `Report.Subject.field`.
    mutating func publish(
        topic: String, _ type: String, source: String, correlation: String? = nil, replies: String? = nil,
        id: UUID? = nil, subject: String? = nil,
        _ fields: [(key: String, value: JSONValue)], _ reaction: inout Reaction
    ) throws(NodeError) {
        let data: [(key: String, value: JSONValue)] =
            [("eventType", .string(type))] + fields + [("timestamp", .time(nowMs(reaction)))]
        let id = id ?? newID()
        let more: [(key: String, value: JSONValue)] =
            (subject.map { [("subject", .string($0))] } ?? []) + [("data", .object(data))]
        let event = JSONValue.object(
            [
                ("id", .string(id.text)), ("topic", .string(topic)), ("type", .string(type)),
                ("source", .string(source)),
            ] + (correlation.map { [("correlation_id", .string($0))] } ?? [])
                + (replies.map { [("response_topic", .string($0))] } ?? []) + more
        ).encoded()
        let draft = try BusDraft(BusFields(event.span.bytes, isStored: true), event.span.bytes)
        try writeEvent(draft, event.span.bytes, id: id, &reaction)
        counters.announced += 1
    }

    /// Strengthens a signal, or weakens it by an amount below zero, as this node's own judgement. `trace` is what led to it.
    mutating func judge(
        _ pattern: String, in scope: String, by amount: Double, trace: String, _ reaction: inout Reaction
    ) throws(NodeError) {
        let event = JSONValue.object([
            ("type", .string(amount < 0 ? "penalty" : "reward")), ("scope", .string(scope)),
            ("trace_id", .string(trace)),
            ("agent_id", .string(settings.name)),
            (
                "payload",
                .object([
                    ("pattern", .string(pattern)), ("value", .number("\(abs(amount))")), ("alpha", .number(1)),
                ])
            ),
        ]).encoded()
        let draft = try SEMPDraft(try SEMPFields(event.span.bytes), event.span.bytes)
        try writeEvent(
            draft, event.span.bytes, id: newID(), patterns: [JSONText.canonical(pattern)], &reaction)
        counters.announced += 1
    }
}
