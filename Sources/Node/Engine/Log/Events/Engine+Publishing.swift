import CRDT
import Gossip
import JSON

/// Why a node publishes an event, which decides whether the event keeps blobs alive.
package enum EventPurpose: Sendable {
    /// It reports on state that is stored elsewhere. Its references are replaced by descriptions, because the history
    /// would otherwise keep a blob long after that state was deleted.
    case notification
    /// It delivers a client's data, which readers get from nowhere else. Its references count like those of any event.
    case content
}

extension Engine {
    /// Publishes a notification from this node as a bus event.
    ///
    /// `source` is the agent that caused it. `fields` become the event's `data`.
    /// `correlation` groups related events, `replies` is the topic on which this node expects a response, and `subject`
    /// is described at `Report.Subject.field`.
    @discardableResult mutating func publish(
        topic: String, _ type: String, source: String, correlation: String? = nil, replies: String? = nil,
        id: UUID? = nil, subject: String? = nil, as purpose: EventPurpose = .notification,
        _ fields: [(key: String, value: JSONValue)], _ reaction: inout Reaction
    ) throws(NodeError) -> EntryName? {
        let id = id ?? newID()
        var data = JSONValue.object(fields)
        if purpose == .notification, data.hasBlobReference { data = data.describingBlobs }
        let more: [(key: String, value: JSONValue)] =
            (subject.map { [("subject", .string($0))] } ?? []) + [("data", data)]
        let event = JSONValue.object(
            [
                ("id", .string(id.text)), ("topic", .string(topic)), ("type", .string(type)),
                ("source", .string(source)),
            ] + (correlation.map { [("correlation_id", .string($0))] } ?? [])
                + (replies.map { [("response_topic", .string($0))] } ?? []) + more
        ).encoded()
        if purpose == .content {
            let keeper = currentRequest.blobKeeper ?? currentRequest.caller.owner
            try checkShare(of: keeper, toKeepResult: BlobDigest.references(in: event.span.bytes))
        }
        let draft = try BusDraft(BusFields(event.span.bytes, isStored: true), event.span.bytes)
        let position = try writeEvent(draft, event.span.bytes, id: id, &reaction)
        counters.announced += 1
        return position.map { entryName(at: $0) }
    }

}
