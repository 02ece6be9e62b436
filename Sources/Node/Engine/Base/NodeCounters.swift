import CRDT
import Gossip
import JSON

/// Metrics since the process started.
package struct NodeCounters: Sendable {
    package var accepted = 0
    /// Pending events whose drop this node has announced.
    var pendingDropped = 0
    package var announced = 0
    package var repeated = 0
    package var conflicts = 0
    package var refused = 0
    package var delivered = 0
    var malformedEvents = 0
    var malformedPuts = 0
    var unreadableValues = 0
    /// Requests that waited for the entries in their causal token (`Hypha-Clock`), and those of them that timed
    /// out.
    var clockWaits = 0
    var clockTimeouts = 0
    /// Requests refused because too many were waiting.
    var clockRefused = 0
    /// Requests served although their causal token names entries that were lost with a dead node's log.
    var clockLost = 0
    /// Logs omitted from causal tokens because of the size limit.
    var clockShortened = 0
    /// Writes whose response waited for other nodes, and those of them that timed out.
    var ackWaits = 0
    var ackTimeouts = 0
    /// Writes refused because their level could not be reached, or too many were waiting.
    var ackRefused = 0
    /// The durations of waits, including those that timed out.
    var clockWait = Histogram(.seconds)
    var ackWait = Histogram(.seconds)
    /// State comparisons with peers that hold the same logs, and those that found a difference.
    var comparisons = 0
    var mismatches = 0
    var malformedStates = 0
    /// Counts of resumed subscriptions, gaps reported to their clients, events replayed from the log, and clients
    /// that were disconnected for reading too slowly.
    package var resumes = 0
    package var gaps = 0
    var replayed = 0
    package var overrun = 0
    /// Inputs in which live delivery to subscribers used up its work budget and was continued later (`FanOut`).
    var deferredDeliveries = 0
    /// Fields and documents that merges dropped, because a peer had deleted them.
    var droppedByMerges = 0
    var foldedOperations = 0
    var collectedTombstones = 0
    /// Signal operations, tombstones and finished work that were discarded at the memory limit, although a member
    /// had not received them yet.
    var compactedEarly = 0
    /// Duplicate events that were detected too late to correct the signals: retention had dropped the entry, or
    /// compaction had already added its operation to the signal's total.
    var unresolvedCopies = 0

    /// Counts the error if it reports a stored value that cannot be decoded.
    package mutating func noteIfUnreadable(_ error: NodeError) {
        if error.code == .unreadableValue { unreadableValues += 1 }
    }
}
