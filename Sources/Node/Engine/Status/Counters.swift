extension Engine {
    /// What was done since the start, for the metrics.
    package struct Counters: Sendable {
        package var accepted = 0
        package var announced = 0
        package var repeated = 0
        package var conflicts = 0
        package var refused = 0
        package var delivered = 0
        package var malformedEvents = 0
        package var malformedPuts = 0
        package var unreadableValues = 0
        /// Requests that had to wait for their clock; of them, those whose time was up.
        package var clockWaits = 0
        package var clockTimeouts = 0
        /// Requests refused because too many waited.
        package var clockRefused = 0
        /// Requests answered although their clock names what only a dead log held.
        package var clockLost = 0
        /// Logs left out of clocks at their bound.
        package var clockShortened = 0
        /// Writes whose answer waited for other nodes; of them, those whose time was up.
        package var ackWaits = 0
        package var ackTimeouts = 0
        /// Writes refused because their level could not be reached, or too many waited.
        package var ackRefused = 0
        /// How long answers waited, whatever they waited for came or not.
        package var clockWait = Histogram(.seconds)
        package var ackWait = Histogram(.seconds)
        /// States of peers that hold the same logs: compared, and found to differ.
        package var comparisons = 0
        package var mismatches = 0
        package var malformedStates = 0
        /// Clients that went on from a cursor; times that one was told of entries it has missed for good; events shown to
        /// them again from the log; clients that read too slowly.
        package var resumes = 0
        package var gaps = 0
        package var replayed = 0
        package var overrun = 0
        /// Inputs in which delivery reached its limit (`FanOut`).
        package var deferredDeliveries = 0
        /// Fields and documents that merges dropped, because a peer had deleted them.
        package var droppedByMerges = 0
        package var foldedOperations = 0
        package var collectedTombstones = 0
        /// Operations, tombstones and finished work dropped at the memory limit, although a member had not read them.
        package var compactedEarly = 0
        /// Copies of an id of which it turned out too late whether they are the event: no longer held, they could not act
        /// any more, or already folded, what they did could not be taken back.
        package var unresolvedCopies = 0
    }
}
