import CRDT
import Gossip
import JSON
import Queues

/// What an agent has shown by publishing an event, or by asking the memory service: that it works on something.
struct Evidence: Equatable, Sendable {
    /// The correlation id that it named. This and the following are hashes; 0 for none.
    var correlation: UInt64 = 0
    /// The task for which it works.
    var task: UInt64 = 0
    /// That task's data.
    var data: UInt64 = 0
    /// The type of the event that it published.
    var type: UInt64 = 0
    /// No other client can have published the event. SDK 0.7 answers a task under an id that it made up, so such an
    /// answer counts for the event that the client works on.
    var isOwn = false
    /// It was published at another node. So it may come from another client of the agent, which was given the same event on
    /// the other side of a partition, and it says nothing about the progress of clients here.
    var isRemote = false

    func isAbout(_ event: InFlightEvents.Event) -> Bool {
        (correlation != 0 && [event.correlation, event.task].contains(correlation))
            || (task != 0 && [event.correlation, event.task].contains(task)) || (data != 0 && event.data == data)
    }

    /// A hash of canonical text; never 0.
    static func hash(_ text: RawSpan) -> UInt64 { max(1, XXH64.hash(text)) }
    static func hash(_ name: Name) -> UInt64 { hash(name.canonical.span.bytes) }
}

/// The events that one client was sent and may not be done with. SDKs acknowledge nothing.
///
/// An SDK handles the events of its stream one after another, so evidence that it works on one of them shows that it is
/// done with all earlier ones. An event is done
///
/// - when it is answered: any agent publishes the response that was asked for;
/// - when there is evidence of a later one;
/// - when there was no evidence for too long: for a minute, if the event asks for an answer or the client has ever
///   given evidence; else for half a second;
/// - when `window` later ones have reached the client.
///
/// If the client is lost, its other events go to another consumer of the group.
struct InFlightEvents: Sendable {
    /// The most events that have reached a client and are remembered.
    static let window = 500
    /// How long a client may give no evidence, in milliseconds.
    static let silenceMs: UInt64 = 60_000
    /// The same for a client that never gave any, and events that ask for no answer.
    static let listenMs: UInt64 = 500

    struct Event: Equatable, Sendable {
        let group: String
        let key: EntryKey
        /// Hashes of its correlation id, of the task id in its data, and of its data; 0 for none.
        var correlation: UInt64 = 0
        var task: UInt64 = 0
        var data: UInt64 = 0
        /// A hash of the type of the response that it asks for; 0 for none.
        var response: UInt64 = 0

        /// Names its answer; nil if it asks for none.
        var answer: UInt64? {
            response == 0 || correlation == 0 ? nil : Self.answer(to: correlation, response)
        }

        /// Names an event of this type with this correlation id.
        static func answer(to correlation: UInt64, _ type: UInt64) -> UInt64 {
            XXH64.avalanche(correlation &+ XXH64.avalanche(type))
        }
    }

    private struct Entry: Sendable {
        let event: Event
        let sentAt: Instant
        var isBegun = false
    }

    /// In the order in which they were sent. The first `deliveredCount` have left this process.
    private var entries: [Entry] = []
    private var deliveredCount = 0
    /// How many were sent before the last `notify`; nil if none is pending.
    private var notified: Int?
    private var lastEvidence: Instant?
    /// The correlation ids of the last events that are done, as hashes. Others may have answered them, and the client
    /// answers them all the same.
    private var past: [UInt64] = []

    /// Silence counts only from this time on, because a suspended node receives no evidence.
    var listeningSince = Instant(microseconds: 0)

    var count: Int { entries.count }
    var all: [Event] { entries.map(\.event) }
    /// Events that have left this process.
    var delivered: [Event] { entries.prefix(deliveredCount).map(\.event) }

    func contains(_ key: EntryKey, of group: String) -> Bool {
        entries.contains { $0.event.key == key && $0.event.group == group }
    }

    /// Notes an event that was sent. Returns whether the shell has to say when it has left this process.
    mutating func sent(_ event: Event, now: Instant) -> Bool {
        entries.append(Entry(event: event, sentAt: now))
        guard notified == nil else { return false }
        notified = entries.count
        return true
    }

    /// All that was sent before the last `notify` has left this process. Returns the events that are done, and whether
    /// the shell has to say so again.
    mutating func emptied() -> (done: [Event], notifiesAgain: Bool) {
        deliveredCount = max(deliveredCount, min(notified ?? 0, entries.count))
        notified = deliveredCount < entries.count ? entries.count : nil
        return (take(max(0, deliveredCount - Self.window)), notified != nil)
    }

    /// Whether this client was sent an event that the evidence is about. A client can act on an event before the shell
    /// reports that it has left.
    func mayHaveGiven(_ evidence: Evidence) -> Bool {
        entries.contains { evidence.isAbout($0.event) } || past.contains(evidence.correlation)
    }

    /// The client has given evidence. Returns the events that are done.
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

    /// An answer was published. Returns the events that are done.
    mutating func answered(_ answer: UInt64) -> [Event] { takeAll { $0.event.answer == answer } }

    /// Returns the events for which there was no evidence for too long.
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

    /// Removes all events that have left this process and match.
    private mutating func takeAll(_ isMeant: (Entry) -> Bool) -> [Event] {
        let done = entries.prefix(deliveredCount).filter(isMeant).map(\.event)
        guard !done.isEmpty else { return [] }
        let keys = Set(done.map(\.key))
        // An event that was given back and sent again stands here twice. The later one stays until it has left, too.
        let rest =
            entries.prefix(deliveredCount).filter { !keys.contains($0.event.key) } + entries.dropFirst(deliveredCount)
        remove(entries.count - rest.count)
        entries = Array(rest)
        remember(done)
        return done
    }

    /// Removes the first events.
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
