import JSON
import ServiceKit

/// The fields that begin a call, besides those of its entry. They are stored in the child, and not in the journal.
struct CallRequest: Equatable, JSONRecord {
    var steps: [JSONValue]?
    var delayMs: UInt64?
    var concurrencyKey: Name?
    /// The calling agent, as an `Author`. The node sets it, so it is not among the fields.
    var author = JSONValue.null

    static let fields: [JSONField<Self>] = [
        .ifSet("steps", \.steps, .list(of: .object), "The steps of a call's child, as in a workflow."),
        .ifSet("delay_ms", \.delayMs, .integer(0...AttemptSettings.longestMs), "A pause before those steps."),
        .concurrencyKey(\.concurrencyKey),
    ]

    init() {}
}

extension JournalLine {
    /// The call that has started a child; nil if this line has none.
    func call(_ name: Name, child: Name) -> JournalEntry? {
        operations[name].flatMap { $0.entry.child == child ? $0.entry : nil }
    }

    var restartEntry: JournalEntry? {
        deletingRestart ?? commits.first?.entries.first.flatMap { $0.kind == .restart ? $0 : nil }
    }
}

extension JournalEntry {
    /// Copies the facts that outlast a journal into the restart that replaces it.
    mutating func carryOver(from line: JournalLine, isRunning: (_ child: Name) -> Bool) {
        let detached = line.openWaits.compactMap { $0.entry.isDetached ? $0.entry.child : nil }
        survivors = ((line.restartEntry?.survivors ?? []) + detached).filter(isRunning)
        let waits = line.operations.values.filter { !$0.entry.events.isEmpty }.sorted { $0.position < $1.position }
        events = EventMark.compact((line.restartEntry?.events ?? []) + waits.flatMap(\.entry.events))
    }
}
