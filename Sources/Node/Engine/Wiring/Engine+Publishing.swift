import CRDT
import Gossip
import JSON

extension Engine {
    /// Publishes a notification from this node as a bus event.
    ///
    /// `source` is the agent that caused it. `data` is a JSON object.
    /// `correlation` groups related events, `replies` is the topic on which this node expects a response, and `subject`
    /// is described at `Report.Subject.field`.
    @discardableResult mutating func publish(
        topic: String, _ type: String, source: String, correlation: String? = nil, replies: String? = nil,
        id: UUID? = nil, subject: String? = nil, readers: EventReaders? = nil,
        as purpose: EventPurpose = .notification, data: [UInt8], _ reaction: inout Reaction
    ) throws(NodeError) -> EntryName? {
        let id = id ?? kernel.newID()
        var data = data
        if purpose == .notification, BlobDigest.mayOccur(in: data.span.bytes), let value = try? JSONValue(data) {
            data = value.describingBlobs.encoded()
        }
        var event: [UInt8] = []
        event.reserveCapacity(data.count + 256)
        event.append(constant: "{\"id\":\"")
        id.write(into: &event)
        event.append(UInt8(ascii: "\""))
        func add(_ key: StaticString, _ text: String?) {
            guard let text else { return }
            event.append(key: key)
            event.append(json: text)
        }
        add("topic", topic)
        add("type", type)
        add("source", source)
        add("correlation_id", correlation)
        add("response_topic", replies)
        add("subject", subject)
        if let readers, !readers.isEmpty {
            event.append(key: EventReaders.field)
            readers.appendJSON(to: &event)
        }
        event.append(key: "data")
        event += data
        event.append(UInt8(ascii: "}"))
        if purpose == .content {
            let keeper = kernel.currentRequest.blobKeeper ?? kernel.currentRequest.caller.owner
            try quotas.checkShare(of: keeper, toKeepResult: BlobDigest.references(in: event.span.bytes), blobs, kernel)
        }
        let draft = try BusDraft(BusFields(event.span.bytes, isStored: true), event.span.bytes)
        let position = try writeEvent(draft, event.span.bytes, id: id, &reaction)
        kernel.counters.announced += 1
        return position.map { kernel.entryName(at: $0) }
    }

    /// Publishes an event on the topic `hypha.cluster`. No client waits for it, so a failure is only logged.
    mutating func publish(
        report type: String, id: UUID? = nil, readers: EventReaders? = nil, _ data: JSONValue,
        _ reaction: inout Reaction
    ) {
        do throws(NodeError) {
            try publish(
                topic: SystemTopic.cluster, type, source: kernel.settings.name, id: id, readers: readers,
                data: data.encoded(), &reaction)
        } catch {
            reaction.log(.warning, "cannot publish the event \(type) (\(error.message))")
        }
    }
}
