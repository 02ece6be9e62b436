import Access
import CRDT
import Engine
import JSON
import Kit
import Spending

/// Finds executions for lists, and counts them.
struct ExecutionIndex: Sendable {
    /// The part of another execution for which a child was started.
    struct ParentLink: Sendable {
        let id: Name
        let part: String
        let basis: Basis
        /// Nil unless the part's agent has started the child.
        let call: String?, generation: Int

        init?(_ terms: ExecutionTerms) {
            guard let names = terms.parent?.split(separator: "/"), names.count == 2 else { return nil }
            (id, part, basis, call) = (Name(String(names[0])), String(names[1]), terms.basis, terms.call)
            generation = terms.generation
        }
    }

    struct Entry: DocumentEntry {
        let created: HybridTimestamp
        let status: Execution.Status
        let workflow: Name
        let version: String
        /// The versions of its lost starts, which are needed to read it.
        let lostVersions: [String]
        let createdMs: UInt64
        let labels: [String: String]
        /// Whether a step waits for an approval.
        let asks: Bool
        let bytes: Int
        let owner: Owner
        /// The tokens of its authors. A finished execution needs them for a late undo or a fork.
        let tokens: [Name]
        let parent: ParentLink?
        let depth: Int
        /// See `Execution.ending`.
        let ending: Basis?
        /// For a running execution: its last change, or the end of a wait that it is known to have.
        let idleSinceMs: UInt64?

        /// For a call: the sum of its model calls, if there are any.
        let usage: Usage?
        /// Empty while it runs, because counting after every change would be quadratic in the number of parts.
        let outcomes: [(agent: Name, counts: Outcomes)]
        /// See `Workflow.agents`.
        let namedAgents: Set<Name>
        /// Whether it is a finished call whose outcome is not in its parent yet.
        let isAwaited: Bool

        /// Whether it must be kept, and counts toward the limits for running executions.
        var isInUse: Bool { !status.isFinal || isAwaited }

        /// False only if `Execution.involves` is, which decides for a running execution.
        func mayInvolve(_ agent: Name) -> Bool {
            !status.isFinal || namedAgents.contains(agent) || outcomes.contains { $0.agent == agent }
        }

        init(_ execution: Execution, isAwaited: Bool = false) {
            (self.isAwaited, namedAgents) = (isAwaited, execution.workflow.agents)
            outcomes = execution.status.isFinal ? execution.outcomes : []
            let usages = execution.terms.call == nil ? [] : execution.usages
            usage = usages.first.map { usages.dropFirst().reduce($0, +) }
            (created, status) = (execution.created, execution.status)
            (createdMs, labels, asks) = (
                execution.createdMs, execution.terms.labels,
                execution.workflow.hasApprovals && execution.openParts.values.contains(where: execution.asks)
            )
            (workflow, version) = (execution.terms.workflow, execution.terms.version)
            lostVersions = execution.lostStarts.map(\.terms.version)
            (bytes, owner) = (execution.byteCount, execution.terms.author.owner)
            tokens = ([execution.terms.author] + execution.terms.definers).compactMap(\.token)
            (parent, depth, ending) = (execution.parent, execution.terms.depth, execution.ending)
            // The calls of a suspended execution show whether it is stuck.
            idleSinceMs =
                execution.status == .running && !execution.areAllPartsSuspended || isAwaited
                ? execution.activeUntilMs : nil
        }
    }

    private(set) var all = DocumentsByAge<Entry>()
    private var byVersion: [String: Int] = [:]
    private(set) var byToken: [Name: Int] = [:]
    /// The size of all executions.
    private(set) var bytes = 0
    /// The number and the size of the unfinished executions.
    private(set) var running = SharedPool(), runningBytes = SharedPool()
    /// Their number by `ExecutionTerms.depth`.
    private(set) var runningAtDepth: [Int: SharedPool] = [:]

    /// By the parent's id: the children that steps have started, and the calls that agents have made.
    private(set) var children: [Name: [Name: ParentLink]] = [:], calls: [Name: [Name: ParentLink]] = [:]
    /// For each child whose parent was read: whether the parent no longer needs it.
    var isUnneeded: [Name: Bool] = [:]

    /// The executions, without calls, by the first millisecond of the period in which they started.
    private(set) var started: [UInt64: StatusCounts] = [:]
    /// The executions that wait for an approval.
    private(set) var asking: Set<Name> = []
    /// The sums of `Entry.outcomes`, by agent.
    private(set) var outcomes: [Name: Outcomes] = [:]
    /// See `Entry.idleSinceMs`.
    private(set) var idleSinceMs: [Name: UInt64] = [:]

    /// The tree of executions that may grow beyond its owner's share, and the time until which it counts as active.
    var finishing: [Owner: (root: Name, untilMs: UInt64)] = [:]
    /// By owner and execution: the parts whose results have been refused for lack of memory.
    var awaitingMemory: [Owner: [Name: Set<String>]] = [:]

    private var reserved: [Name: (bytes: Int, owner: Owner)] = [:]

    /// The executions that this node has started and not read yet.
    private var starting: [Name: (owner: Owner, depth: Int)] = [:]
    /// The size of the executions that `oldestEnded` can return.
    private var endedBytes = SharedPool()

    var runningCount: Int { all.count(of: .running) + all.count(of: .paused) + starting.count }
    /// The versions of workflows that executions use.
    var versions: [String: Int].Keys { byVersion.keys }

    /// An execution, its children and calls, and theirs.
    func family(of root: Name) -> [Name] {
        var (found, open) = (Set([root]), [root])
        while let id = open.popLast() {
            open += [children[id], calls[id]].flatMap { ($0 ?? [:]).keys }.filter { found.insert($0).inserted }
        }
        return Array(found)
    }

    /// The first execution of the tree to which an execution belongs.
    func root(of id: Name) -> Name {
        (0..<Workflows.maximumDepth).reduce(id) { id, _ in all[id]?.parent?.id ?? id }
    }

    /// Removes a part from `awaitingMemory`, or with nil all parts of the execution.
    mutating func endWait(of part: String?, in key: Name, of owner: Owner) {
        if let part { awaitingMemory[owner]?[key]?.remove(part) }
        if part == nil || awaitingMemory[owner]?[key]?.isEmpty == true { awaitingMemory[owner]?[key] = nil }
        if awaitingMemory[owner]?.isEmpty == true { awaitingMemory[owner] = nil }
    }

    /// The oldest finished executions of the owner who has the most, until their sizes add up to `bytes`.
    func oldestEnded(_ bytes: Int) -> [Name] {
        let largest = endedBytes.held.max { ($0.value, $0.key) < ($1.value, $1.key) }?.key
        var left = bytes
        return all.oldest(where: { !$0.isInUse && $0.owner == largest }) {
            left -= $0.bytes
            return left <= 0
        }
    }

    /// Counts a write to an execution until `release`. Many executions may be decided before any is read again.
    mutating func reserve(_ bytes: Int, for key: Name, of owner: Owner) {
        reserved[key] = (bytes + (reserved[key]?.bytes ?? 0), owner)
        runningBytes.add(bytes, to: owner)
    }

    /// Counts a new execution until `release`. One decision can start many before any of them is read.
    mutating func reserveStart(of key: Name, depth: Int, for owner: Owner) {
        guard starting[key] == nil else { return }
        starting[key] = (owner, depth)
        count(1, atDepth: depth, for: owner)
    }

    /// Ends a reservation, because the execution is read again.
    mutating func release(_ key: Name) {
        if let (owner, depth) = starting.removeValue(forKey: key) { count(-1, atDepth: depth, for: owner) }
        guard let (bytes, owner) = reserved.removeValue(forKey: key) else { return }
        runningBytes.add(-bytes, to: owner)
    }

    /// Updates an execution's entry; nil removes it.
    mutating func note(_ key: Name, _ entry: Entry?) {
        let before = all.note(key, entry)
        if entry?.parent == nil { isUnneeded[key] = nil }
        if let link = entry?.parent ?? before?.parent {
            func update(_ links: inout [Name: [Name: ParentLink]]) {
                links[link.id, default: [:]][key] = entry?.parent
                if links[link.id]?.isEmpty == true { links[link.id] = nil }
            }
            if link.call == nil { update(&children) } else { update(&calls) }
        }
        bytes += (entry?.bytes ?? 0) - (before?.bytes ?? 0)
        if let before { charge(before, sign: -1) }
        if let entry { charge(entry, sign: 1) }
        if let owner = before?.owner, entry?.isInUse != true || entry?.owner != owner {
            endWait(of: nil, in: key, of: owner)
            if finishing[owner]?.root == key || running[owner] == 0 { finishing[owner] = nil }
        }
        idleSinceMs[key] = entry?.idleSinceMs
        if entry?.asks == true { asking.insert(key) } else if before?.asks == true { asking.remove(key) }
        if let before { count(before, -1) }
        if let entry { count(entry, 1) }
    }

    /// Adds an entry to `byVersion`, `byToken`, `started` and `outcomes`, or with -1 removes it.
    private mutating func count(_ entry: Entry, _ sign: Int) {
        for version in [entry.version] + entry.lostVersions {
            let users = byVersion[version, default: 0] + sign
            byVersion[version] = users > 0 ? users : nil
        }
        for token in entry.tokens {
            let users = byToken[token, default: 0] + sign
            byToken[token] = users > 0 ? users : nil
        }
        if entry.parent?.call == nil {
            let period = entry.createdMs - entry.createdMs % StatusCounts.periodMs
            var counts = started[period] ?? StatusCounts()
            counts[entry.status] += sign
            started[period] = counts == StatusCounts() ? nil : counts
        }
        for (agent, change) in entry.outcomes {
            var sum = outcomes[agent] ?? Outcomes()
            (sum.completed, sum.failed) = (sum.completed + sign * change.completed, sum.failed + sign * change.failed)
            sum.completedMs += sign * change.completedMs
            outcomes[agent] = sum == Outcomes() ? nil : sum
        }
    }

    private mutating func charge(_ entry: Entry, sign: Int) {
        guard entry.isInUse else { return endedBytes.add(sign * entry.bytes, to: entry.owner) }
        runningBytes.add(sign * entry.bytes, to: entry.owner)
        count(sign, atDepth: entry.depth, for: entry.owner)
    }

    private mutating func count(_ executions: Int, atDepth depth: Int, for owner: Owner) {
        running.add(executions, to: owner)
        runningAtDepth[depth, default: SharedPool()].add(executions, to: owner)
    }
}
