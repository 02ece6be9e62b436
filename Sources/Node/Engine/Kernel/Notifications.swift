/// The changes and occurrences that services have not processed yet. The engine appends them; the core drains them.
package struct Notifications: Sendable {
    /// The event kinds that at least one service follows. New events of other kinds are not reported.
    package var followed = EventKinds.all
    /// The keys that services have passed to `Transaction.wake`. The core resumes the requests that wait for them.
    package var wakeups: [WaitKey] = []
    var occurrences: [Occurrence] = []
    private var changes: [Change] = []
    /// Whether `changes` begins with `.everything`, in which case only live events still need to be listed.
    private var hasReplacedState = false

    package var isEmpty: Bool { changes.isEmpty && occurrences.isEmpty }

    package var hasOccurrences: Bool { !occurrences.isEmpty }

    /// Moves the pending changes and occurrences into the caller's buffers. The buffers are swapped to avoid
    /// allocations.
    package mutating func take(_ changes: inout [Change], _ occurrences: inout [Occurrence]) {
        changes.removeAll(keepingCapacity: true)
        occurrences.removeAll(keepingCapacity: true)
        swap(&changes, &self.changes)
        swap(&occurrences, &self.occurrences)
        hasReplacedState = false
    }

    mutating func add(_ change: Change) {
        guard hasReplacedState else { return changes.append(change) }
        // After `.everything`, the services reload their whole state, so individual changes can be dropped. New private
        // events are kept, because their service must still deliver them.
        if case .event(let event) = change, event.isLive, event.kind.isPrivate { changes.append(change) }
    }

    /// Tells the services to reload their state: replaces the pending changes by `.everything`. New events are kept,
    /// because they may still have to be delivered.
    mutating func addEverything() {
        guard !hasReplacedState else { return }
        hasReplacedState = true
        changes.removeAll {
            if case .event(let event) = $0 { !event.isLive } else { true }
        }
        changes.insert(.everything, at: 0)
    }
}
