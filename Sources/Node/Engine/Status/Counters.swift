extension Engine {
    /// What was done since the start, for the metrics.
    package struct Counters: Sendable {
        package var accepted = 0
        package var announced = 0
        package var repeated = 0
        package var conflicts = 0
        package var refused = 0
        package var delivered = 0
        var malformedEvents = 0
        var malformedPuts = 0
        var unreadableValues = 0
        /// Requests that had to wait for their clock; of them, those whose time was up.
        var clockWaits = 0
        var clockTimeouts = 0
        /// Requests refused because too many waited.
        var clockRefused = 0
        /// Requests answered although their clock names what only a dead log held.
        var clockLost = 0
        /// Logs left out of clocks at their bound.
        var clockShortened = 0
        /// Writes whose answer waited for other nodes; of them, those whose time was up.
        var ackWaits = 0
        var ackTimeouts = 0
        /// Writes refused because their level could not be reached, or too many waited.
        var ackRefused = 0
        /// How long answers waited, whatever they waited for came or not.
        var clockWait = Histogram(.seconds)
        var ackWait = Histogram(.seconds)
        /// States of peers that hold the same logs: compared, and found to differ.
        var comparisons = 0
        var mismatches = 0
        var malformedStates = 0
        /// Clients that went on from a cursor; times that one was told of entries it has missed for good; events shown to
        /// them again from the log; clients that read too slowly.
        package var resumes = 0
        package var gaps = 0
        var replayed = 0
        package var overrun = 0
        /// Inputs in which delivery reached its limit (`FanOut`).
        var deferredDeliveries = 0
        /// Fields and documents that merges dropped, because a peer had deleted them.
        var droppedByMerges = 0
        var foldedOperations = 0
        var collectedTombstones = 0
        /// Operations, tombstones and finished work dropped at the memory limit, although a member had not read them.
        var compactedEarly = 0
        /// Copies of an id of which it turned out too late whether they are the event: no longer held, they could not act
        /// any more, or already folded, what they did could not be taken back.
        var unresolvedCopies = 0
    }
}
