import JSON
import ServiceKit

/// How often the function of a `JournalLine` and its steps have run. Only views read it.
///
/// It is updated with each entry, so a list can show warnings without reading whole journals. A step that completes at
/// its first try takes no memory here.
struct RunHistory: Sendable {
    /// The name of an `attempt` entry with which a function continues, without starting again.
    private static let continuation: Name = "continued"

    /// The runs of the function that have written to the journal. A fork's copied entries belong to none.
    private(set) var runs = 0
    private(set) var hasStepsOrCalls = false
    /// By step: the tries that have ended without a recorded outcome, according to its worker.
    private(set) var interruptions: [Name: Int] = [:]
    private(set) var abandonedSteps: Set<Name> = []
    /// By step: the tries that have failed, or whose result was reset.
    private var spentTries: [Name: Int] = [:]

    /// - Parameter status: That of the entry's operation until now; nil if it is new.
    mutating func add(_ entry: JournalEntry, after status: JournalEntry.Status?, isCopy: Bool) {
        let beginsRun = entry.kind == .attempt ? entry.name != Self.continuation : entry.kind.isOperation && runs == 0
        if beginsRun, !isCopy { runs += 1 }
        if entry.kind == .step || entry.kind == .call { hasStepsOrCalls = true }
        guard entry.kind == .step else { return }
        if entry.isFailedTry && (status == nil || status == .open) || entry.status == .reset && status == .completed {
            spentTries[entry.name, default: 0] += 1
        }
        guard !isCopy, !entry.isInternal else { return }
        if entry.status == .abandoned { abandonedSteps.insert(entry.name) }
        if let count = entry.reportedCount("interrupted"), count > interruptions[entry.name] ?? 0 {
            interruptions[entry.name] = count
        }
    }

    /// How often an operation is known to have begun.
    func tries(of entry: JournalEntry) -> Int {
        let earlier = (spentTries[entry.name] ?? 0) + (interruptions[entry.name] ?? 0)
        return max(1, entry.reportedCount("runs") ?? 0, earlier + (entry.isFailedTry ? 0 : 1))
    }
}

extension JournalEntry {
    /// The worker's description of a step of an agent (docs/reference/journal.md, "Steps").
    var span: JSONValue? { metadata?["span"] }

    /// Whether it is the bookkeeping of a library, and has no effect of its own.
    var isInternal: Bool { span?["type"]?.string == "internal" }

    /// Whether its `input` and `value` may hold a prompt or a model's response. Nodes and tools can return those too.
    var mayHoldPrompt: Bool { span?["type"]?.string != nil }

    var isFailedTry: Bool { error != nil && (status == .open || status == .failed) }

    /// Metadata is not validated, so the count is limited to keep sums from overflowing.
    fileprivate func reportedCount(_ key: String) -> Int? { metadata?[key]?.wholeNumber.map { min($0, 1 << 31) } }
}
