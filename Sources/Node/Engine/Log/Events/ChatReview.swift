import CRDT
import Gossip
import JSON

/// The bus events with which a chat's processor reviews a message: the node's request, and the replies to it.
///
/// They contain the message, so the grants for their topics are not enough. The request lists the agents that may read
/// and answer it in `data.reviewers`. Operators may too. The response topic identifies such a request, and clients cannot
/// publish one. As with dead letters, services that check a pattern once must check these events on each delivery.
package enum ChatReview {
    package static let requestType = "ChatMessage"

    /// It is below the prefix of ordinary replies, so that grants from release 0.3.0 allow replying.
    private static let replyPrefix = Array(replyPrefixText.utf8), replyPrefixText = "hypha.replies.chat."
    private static let requestTypeText = Array(requestType.utf8)
    private static let idBytes = 36

    package static func replyTopic(of request: UUID) -> String {
        replyPrefixText + request.text
    }

    /// The id of the request to which a topic, given as canonical text, carries the replies; nil for other topics.
    @inline(__always) static func request(ofReplyTopic topic: RawSpan) -> UUID? {
        guard topic.byteCount == replyPrefixText.utf8.count + idBytes,
            topic.extracting(0..<replyPrefix.count).isEqual(to: replyPrefix)
        else { return nil }
        return UUID(topic.extracting(replyPrefix.count..<topic.byteCount))
    }

    @inline(__always) static func isRequest(responseTopic: JSONScanner.Value?, _ json: RawSpan) -> Bool {
        guard let topic = responseTopic, topic.kind == .string else { return false }
        return JSONText.withCanonical(topic, json) { request(ofReplyTopic: $0) != nil }
    }

    @inline(__always) static func isRequest(_ event: EventView, _ json: RawSpan) -> Bool {
        guard event.typeText.count == requestType.utf8.count,
            json.extracting(event.typeText).isEqual(to: requestTypeText)
        else { return false }
        return isRequest(responseTopic: (try? BusFields(json, isStored: true))?[.responseTopic], json)
    }

    /// The reviewers that the `data` of an event lists, as canonical text. A reply has none.
    package static func reviewers(in data: RawSpan) -> [[UInt8]] {
        var (list, names) = (Range<Int>?.none, [[UInt8]]())
        try? JSONScanner.oneObject(data, "data", isStored: true) { (scanner, key) throws(JSONError) in
            let value = try scanner.value(data)
            if JSONText.matches(key, "reviewers", data), value.kind == .array { list = value.range }
        }
        if let list { JSONScanner.eachString(in: list, data) { names.append(JSONText.canonical($0, data)) } }
        return names
    }

    static func reviewers(of event: RawSpan) -> [[UInt8]] {
        guard let data = (try? BusFields(event, isStored: true))?[.data] else { return [] }
        return reviewers(in: event.extracting(data.range))
    }
}

extension EventView {
    /// Whether this is a request or a reply of a `ChatReview`.
    @inline(__always) package func isChatReview(_ json: RawSpan) -> Bool {
        kind == .bus
            && (ChatReview.isRequest(self, json) || ChatReview.request(ofReplyTopic: json.extracting(address)) != nil)
    }
}
