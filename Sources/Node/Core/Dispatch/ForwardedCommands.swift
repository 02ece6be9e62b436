import CRDT
import Engine
import Gossip

/// Commands of clients of this node that wait because another node decides them, and decisions made here for peers.
package struct ForwardedCommands<Command: ForwardableCommand>: Sendable {
    /// The most bytes of the bodies of commands that wait.
    package static var maximumBytes: Int { 32 << 20 }

    package struct Forwarded: Sendable {
        package let call: Call
        package let command: Command
        package let body: [UInt8]
        /// What this node had read when the client asked. The coordinator must have read it, too.
        package let read: VersionVector

        var heldBytes: Int { body.count + read.entries.count * 16 }
    }

    /// A decision comes with the last entry of the coordinator's log: this node must have read that before it answers.
    package var questions = PendingQuestions<Forwarded, (decision: Decision, head: EntryName?)>()
    /// What this node has decided for clients of its peers.
    package var decisions = RememberedDecisions()
    package var counters = CommandCounters()
    /// When this node decided a waiting command of its own. A decision that writes nothing causes no other wake-up.
    var decidedAt: Instant?

    package init() {}

    package var wake: Instant? { decidedAt ?? questions.wake }

    package func hasRoom(for bytes: Int) -> Bool {
        questions.hasRoom && questions.heldBytes + bytes <= Self.maximumBytes
    }

    /// What was done since the start, and what waits now.
    package var metrics: CommandCounters {
        var metrics = counters
        (metrics.waiting, metrics.remembered) = (questions.count, decisions.count)
        return metrics
    }
}

/// What is measured of forwarded commands. The core adds up the values of all services and writes them once.
package struct CommandCounters: Sendable {
    fileprivate(set) var waiting = 0
    fileprivate(set) var remembered = 0
    /// Commands that were forwarded; of them, those without an answer in time; those refused as too many waited.
    var forwarded = 0
    var timeouts = 0
    var refused = 0
    /// Commands of peers decided here; those turned away, as another node decides or entries are still to be read;
    /// frames that could not be read.
    var decided = 0
    var turnedAway = 0
    var badFrames = 0

    package static func + (a: Self, b: Self) -> Self {
        var sum = a
        for field: WritableKeyPath<Self, Int> in [
            \.waiting, \.remembered, \.forwarded, \.timeouts, \.refused, \.decided, \.turnedAway, \.badFrames,
        ] { sum[keyPath: field] += b[keyPath: field] }
        return sum
    }

    package func measure(into out: inout MetricsWriter) {
        out.gauge("forwards_waiting", "Requests that wait for another node to decide.", waiting)
        out.counter("forwards_total", "Requests passed to another node to decide.", forwarded)
        out.counter("forward_timeouts_total", "Of them, those in vain.", timeouts)
        out.counter("forward_refused_total", "Requests refused as too many waited.", refused)
        out.counter("forward_decided_total", "Requests decided here for clients of peers.", decided)
        out.counter("forward_turned_away_total", "Requests of peers not decided here.", turnedAway)
        out.gauge("forward_decisions_remembered", "Decisions remembered for peers that ask again.", remembered)
        out.counter("forward_frames_bad_total", "Frames about requests not understood.", badFrames)
    }
}
