import CRDT
import Gossip
import JSON
import Queues

/// A sign that an agent is working on an event: it published an event or made a lookup in the memory service.
///
/// The numeric fields are hashes, and 0 means absent.
struct Evidence: Equatable, Sendable {
    var correlation: UInt64 = 0
    /// The id of the task that the agent is working on.
    var task: UInt64 = 0
    /// That task's data.
    var data: UInt64 = 0
    /// The type of the published event.
    var type: UInt64 = 0
    /// No other client can have published the event. SDK 0.7 responds to a task under a newly generated id, so such a
    /// response is attributed to the event that the client is working on.
    var isOwn = false
    /// The event was published at another node. It may come from another client of the agent that received the same
    /// event on the other side of a partition, so it does not show the progress of local clients.
    var isRemote = false

    func isAbout(_ event: InFlightEvents.Event) -> Bool {
        (correlation != 0 && [event.correlation, event.task].contains(correlation))
            || (task != 0 && [event.correlation, event.task].contains(task)) || (data != 0 && event.data == data)
    }

    /// A hash of canonical text; never 0.
    static func hash(_ text: RawSpan) -> UInt64 { max(1, XXH64.hash(text)) }
    static func hash(_ name: Name) -> UInt64 { hash(name.canonical.span.bytes) }
}

/// The events that were sent to one client and may still be unfinished. SDKs send no acknowledgements, so completion is
/// inferred.
///
/// An SDK handles the events of its stream sequentially, so evidence that it is working on one event shows that it has
/// finished all earlier ones. An event is done when
///
/// - any agent publishes the requested response;
/// - there is evidence for a later event;
/// - no evidence arrives within a timeout: `silenceMs` if the event requests a response or the client has ever given
///   evidence, otherwise `listenMs`; or
/// - `window` later events have been delivered to the client.
///
/// If the client disconnects, its unfinished events are redelivered to another consumer of the group.
struct InFlightEvents: Sendable {
    /// The maximum number of delivered events that are tracked.
    static let window = 500
    /// The timeout for evidence.
    static let silenceMs: UInt64 = 60_000
    /// The timeout for an event that requests no response, if the client has never given evidence.
    static let listenMs: UInt64 = 500

    struct Event: Equatable, Sendable {
        var group: String
        let key: EntryKey
        /// Hashes of its correlation id, of the task id in its data, and of its data; 0 for none.
        var correlation: UInt64 = 0
        var task: UInt64 = 0
        var data: UInt64 = 0
        /// A hash of the requested response type; 0 for none.
        var response: UInt64 = 0

        /// The key of the expected response; nil if none is requested.
        var answer: UInt64? {
            response == 0 || correlation == 0 ? nil : Self.answer(to: correlation, response)
        }

        /// The key of a response with this correlation id and type.
        static func answer(to correlation: UInt64, _ type: UInt64) -> UInt64 {
            XXH64.avalanche(correlation &+ XXH64.avalanche(type))
        }
    }

    private struct Entry: Sendable {
        let event: Event
        let sentAt: Instant
        var isBegun = false
    }

    /// In send order. The first `deliveredCount` entries have been flushed to the socket.
    private var entries: [Entry] = []
    private var deliveredCount = 0
    /// The number of entries that the pending flush notification covers; nil if none is pending.
    private var notified: Int?
    private var lastEvidence: Instant?
    /// The hashed correlation ids of recently finished events. The client may still respond to an event that another
    /// client's response has finished.
    private var past: [UInt64] = []

    /// Silence counts only from this time on, because a suspended node receives no evidence.
    var listeningSince = Instant(microseconds: 0)

    var count: Int { entries.count }
    var all: [Event] { entries.map(\.event) }
    /// The events that have been flushed to the socket.
    var delivered: [Event] { entries.prefix(deliveredCount).map(\.event) }

    func contains(_ key: EntryKey, of group: String) -> Bool {
        entries.contains { $0.event.key == key && $0.event.group == group }
    }

    /// Records a sent event. Returns whether the caller must request a flush notification (`notifyWhenEmptied`).
    mutating func sent(_ event: Event, now: Instant) -> Bool {
        entries.append(Entry(event: event, sentAt: now))
        guard notified == nil else { return false }
        notified = entries.count
        return true
    }

    /// Handles a flush notification. Returns the events that dropped out of the window, and whether the caller must
    /// request another notification.
    mutating func emptied() -> (done: [Event], notifiesAgain: Bool) {
        deliveredCount = max(deliveredCount, min(notified ?? 0, entries.count))
        notified = deliveredCount < entries.count ? entries.count : nil
        return (take(max(0, deliveredCount - Self.window)), notified != nil)
    }

    /// Whether the evidence refers to an event that was sent to this client. Unflushed events count too, because a
    /// client can act on an event before the flush notification arrives.
    func mayHaveGiven(_ evidence: Evidence) -> Bool {
        entries.contains { evidence.isAbout($0.event) } || past.contains(evidence.correlation)
    }

    /// Applies evidence from this client. Returns the events that are done.
    mutating func note(_ evidence: Evidence, now: Instant) -> [Event] {
        let delivered = entries[..<deliveredCount]
        let answers = delivered.indices.filter { evidence.type != 0 && entries[$0].event.response == evidence.type }
        var answered = answers.first { evidence.isAbout(entries[$0].event) }
        if answered == nil, evidence.isOwn, delivered.first?.isBegun == false, !mayHaveGiven(evidence) {
            answered = answers.first
        }
        if let answered {
            lastEvidence = now
            return take(answered + 1)
        }
        guard let begun = delivered.firstIndex(where: { !$0.isBegun && evidence.isAbout($0.event) }) else { return [] }
        entries[begun].isBegun = true
        lastEvidence = now
        return take(begun)
    }

    /// Removes and returns the events that this response finishes.
    mutating func answered(_ answer: UInt64) -> [Event] { takeAll { $0.event.answer == answer } }

    /// Removes and returns the events whose timeout has passed.
    mutating func expire(now: Instant) -> [Event] {
        let (last, since) = (lastEvidence, listeningSince)
        return takeAll { Self.due(of: $0, last, since) <= now }
    }

    /// When `expire` is due.
    var wake: Instant? { entries.prefix(deliveredCount).map { Self.due(of: $0, lastEvidence, listeningSince) }.min() }

    private static func due(of entry: Entry, _ lastEvidence: Instant?, _ listeningSince: Instant) -> Instant {
        guard lastEvidence != nil || entry.event.response != 0 else {
            return entry.sentAt.advanced(milliseconds: listenMs)
        }
        return max(entry.sentAt, lastEvidence ?? entry.sentAt, listeningSince).advanced(milliseconds: silenceMs)
    }

    /// Removes and returns the flushed events that match.
    private mutating func takeAll(_ matches: (Entry) -> Bool) -> [Event] {
        let done = entries.prefix(deliveredCount).filter(matches).map(\.event)
        guard !done.isEmpty else { return [] }
        let keys = Set(done.map(\.key))
        // A redelivered event can appear twice. The later entry stays until it has been flushed too.
        let rest =
            entries.prefix(deliveredCount).filter { !keys.contains($0.event.key) } + entries.dropFirst(deliveredCount)
        remove(entries.count - rest.count)
        entries = Array(rest)
        remember(done)
        return done
    }

    /// Removes and returns the oldest `count` events.
    private mutating func take(_ count: Int) -> [Event] {
        let done = entries.prefix(count).map(\.event)
        remove(done.count)
        entries.removeFirst(done.count)
        remember(done)
        return done
    }

    private mutating func remember(_ done: [Event]) {
        past += done.map(\.correlation).filter { $0 != 0 }
        past.removeFirst(max(0, past.count - Self.window))
    }

    private mutating func remove(_ count: Int) {
        deliveredCount -= count
        notified = notified.map { max(0, $0 - count) }
    }
}
