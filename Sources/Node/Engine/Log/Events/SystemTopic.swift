import CRDT
import JSON

/// The system topics, which begin with `hypha.` (docs/reference/topics.md).
///
/// Clients may publish only on the topics for replies and dead letters, and on those of a `Report` with `isOpen`. All
/// others are reserved, even if no service uses them yet. Services declare their own topics in their `Report`s; the
/// ones here are needed by the engine or by several services.
package enum SystemTopic {
    package static let cluster = "hypha.cluster"
    package static let audit = "hypha.audit"
    /// The prefix of the topics that report changes to shared context. The namespace follows it.
    package static let contextPrefix = "hypha.context."

    /// The default topic for the replies to an event.
    package static func replies(to request: UUID) -> String { repliesPrefix + request.text }

    /// The default topic for the dead letters of a queue group.
    package static func deadLetters(of group: String) -> String { deadLettersPrefix + group }

    private static let repliesPrefix = "hypha.replies.", deadLettersPrefix = "hypha.dead_letters."
    private static let openPrefixes = [repliesPrefix, deadLettersPrefix].map { Array($0.utf8) }

    /// Whether a topic is reserved for nodes, so that clients may not publish on it. Use it only for topics that no
    /// service has declared in a `Report`.
    static func isReserved(_ topic: RawSpan) -> Bool {
        func has(_ prefix: [UInt8]) -> Bool {
            topic.byteCount > prefix.count && topic.extracting(0..<prefix.count).isEqual(to: prefix)
        }
        return TopicPattern.isSystem(topic) && topic.byteCount > "hypha.".utf8.count
            && !openPrefixes.contains { has($0) }
    }
}
