import CRDT
import Engine
import JSON
import ServiceKit
import Spending

/// Finds executions for lists, and counts them.
struct ExecutionIndex: Sendable {
    /// The part of another execution, or the posted task, for which a child was started.
    struct ParentLink: Equatable, JSONRecord {
        /// See `WorkID.treeKey`.
        private(set) var id: Name = ""
        private(set) var part = ""
        private(set) var basis = Basis.start
        /// Nil unless the part's agent has started the child.
        private(set) var call: CallLink?

        var execution: Name? { call?.postedTask == nil ? id : nil }
        var work: WorkID { call?.postedTask.map { .task($0) } ?? .execution(id) }
        var task: Name { call?.postedTask ?? "\(id):\(part)" }
        /// Whether the child runs under the key of a parent execution, and ends before it.
        var isNested: Bool { call.map { !$0.isDetached && !$0.hasKey && $0.postedTask == nil } ?? true }

        static let fields: [JSONField<Self>] = [
            .required("of", \.id, .anyName), .required("part", \.part, .text), .required("basis", \.basis, .record),
            .ifSet("call", \.call, .record),
        ]

        init() {}

        init?(_ terms: ExecutionTerms) {
            guard let parent = terms.parent else { return nil }
            (id, basis, call) = (Name(parent), terms.basis, terms.call)
            guard call?.postedTask == nil else { return }
            guard case let names = parent.utf8.split(separator: UInt8(ascii: "/")), names.count == 2 else { return nil }
            (id, part) = (Name(bytes: names[0]), String(decoding: names[1], as: UTF8.self))
        }
    }

    /// The state of an execution that is in use.
    struct Activity: Sendable {
        /// For a running execution: its last change, or the end of a wait that it is known to have.
        private(set) var idleSinceMs: UInt64?
        /// Whether a step waits for an approval.
        private(set) var asks = false
        /// Whether it is a finished call whose outcome is not in its parent yet.
        private(set) var isAwaited = false
        /// Whether it has `Execution.resumableParts`.
        private(set) var isResumable = false

        init() {}

        init(_ execution: Execution, isAwaited: Bool) {
            (self.isAwaited, isResumable) = (isAwaited, execution.isResumable)
            asks = execution.workflow.hasApprovals && execution.openParts.values.contains(where: execution.asks)
            // The calls of a suspended execution show whether it is stuck.
            if execution.status == .running && !execution.areAllPartsSuspended || isAwaited {
                idleSinceMs = execution.activeUntilMs
            }
        }
    }

    /// An `ExecutionSummary` in a compact form, because each finished execution has one until it is deleted. It is a
    /// class so that the empty slots of hash tables, which can outnumber the used ones, stay small.
    final class Entry: DocumentEntry {
        let created: HybridTimestamp
        let createdMs: UInt64, endMs: UInt64
        fileprivate let profile: Box<ExecutionSummary.Profile>
        private let child: Box<ExecutionSummary.Child>?
        private let boxedConversation: Box<Name>?
        let labels: [String: String]
        let outcomes: [(key: Name, value: Outcomes)]
        /// The size of its document in memory.
        let bytes: Int
        let status: Execution.Status
        let hasUsage: Bool
        /// See `Activity`.
        let isAwaited: Bool, isResumable: Bool

        fileprivate init(
            _ summary: ExecutionSummary, _ profile: Box<ExecutionSummary.Profile>, created: HybridTimestamp, bytes: Int,
            activity: Activity
        ) {
            (self.profile, self.created, self.bytes) = (profile, created, bytes)
            (isAwaited, isResumable) = (activity.isAwaited, activity.isResumable)
            (createdMs, endMs, status, hasUsage) = (summary.createdMs, summary.endMs, summary.status, summary.hasUsage)
            (labels, outcomes, child) = (summary.labels, summary.outcomes, summary.child.map(Box.init))
            boxedConversation = summary.conversation.map(Box.init)
        }

        var workflow: Name { profile.value.workflow }
        var author: Name { profile.value.author }
        var owner: Owner { Owner(key: profile.value.owner) }
        var owners: [Name] { profile.value.otherOwners + (author == Owner.operator.name ? [] : [author]) }
        var approvers: [Name] { profile.value.approvers }
        var account: ExecutionAccount { profile.value.account ?? ExecutionAccount(starter: owner) }
        var depth: Int { profile.value.depth }
        var parent: ParentLink? { child?.value.parent }
        var ending: Basis? { child?.value.ending }
        var isOrphan: Bool { child?.value.isOrphan == true }
        var isForPostedTask: Bool { child?.value.isForPostedTask == true }
        var usage: Usage? { child?.value.usage }
        var hasWarnings: Bool { child?.value.hasWarnings == true }
        var conversation: Name? { boxedConversation?.value }

        /// Whether it must be kept, and counts toward the limits for running executions.
        var isInUse: Bool { !status.isFinal || isAwaited }

        /// False only if `Execution.involves` is, which decides for a running execution.
        func mayInvolve(_ agent: Name) -> Bool {
            !status.isFinal || profile.value.namedAgents.contains(agent) || outcomes.contains { $0.key == agent }
        }
    }

    private(set) var all = DocumentsByAge<Entry>()
    /// The most by which the stamp of a creation has been ahead of its wall time.
    private var maximumLeadMs: UInt64 = 0
    /// The distinct profiles, each with the number of entries that share it.
    private var profiles: [ExecutionSummary.Profile: (box: Box<ExecutionSummary.Profile>, users: Int)] = [:]
    private var byVersion: [String: Int] = [:]
    private(set) var byToken: [Name: Int] = [:]
    /// The size of all executions.
    private(set) var bytes = 0
    /// The number and the size of the unfinished executions.
    private(set) var running = AccountPool(), runningBytes = AccountPool()
    /// Their number by `ExecutionTerms.depth`.
    private(set) var runningAtDepth: [Int: AccountPool] = [:]

    /// By the parent's id: the children that steps have started, and the calls that agents have made.
    private(set) var children: [Name: [Name: ParentLink]] = [:], calls: [Name: [Name: ParentLink]] = [:]
    /// By the parent's id and the calling task: the children that are `Entry.isInUse`.
    private(set) var callsInUse: [Name: [Name: Set<Name>]] = [:]
    /// For each child whose parent was read: whether the parent no longer needs it.
    var isUnneeded: [Name: Bool] = [:]

    /// The executions, without calls, by the first millisecond of the period in which they started.
    private(set) var started: [UInt64: StatusCounts] = [:]
    /// The executions that wait for an approval.
    private(set) var asking: Set<Name> = []
    /// The sums of `Entry.outcomes`, by agent.
    private(set) var outcomes: [Name: Outcomes] = [:]
    /// See `Activity.idleSinceMs`.
    private(set) var idleSinceMs: [Name: UInt64] = [:]

    /// The tree of executions that may grow beyond its account's share, and the time until which it counts as active.
    var finishing: [ExecutionAccount: (root: Name, untilMs: UInt64)] = [:]
    /// By account and execution: the parts whose results have been refused for lack of memory.
    var awaitingMemory: [ExecutionAccount: [Name: Set<String>]] = [:]

    private var reserved: [Name: (bytes: Int, account: ExecutionAccount)] = [:]

    /// The executions that this node has started and not read yet.
    private var starting: [Name: (account: ExecutionAccount, depth: Int)] = [:]
    /// The size of the executions that are no longer in use.
    private(set) var endedBytes = AccountPool()

    var runningCount: Int { all.count(of: .running) + all.count(of: .paused) + starting.count }
    /// The versions of workflows that executions use.
    var versions: [String: Int].Keys { byVersion.keys }

    /// A stamp that follows the creation of every execution that has started up to a wall time; nil if no stamp is that
    /// late. A list can begin there, instead of testing each later execution.
    func stamp(afterStartsThrough wallMs: UInt64) -> HybridTimestamp? {
        guard wallMs < (UInt64.max >> 16) - maximumLeadMs else { return nil }
        return HybridTimestamp(time: (wallMs + maximumLeadMs + 1) << 16, replica: ReplicaID(0))
    }

    /// An execution, its children and calls, and theirs.
    func family(of root: Name, following isFollowed: (ParentLink) -> Bool = { _ in true }) -> [Name] {
        var (found, open) = (Set([root]), [root])
        while let id = open.popLast() {
            let links = [children[id], calls[id]].flatMap { $0 ?? [:] }
            open += links.filter { isFollowed($0.value) && found.insert($0.key).inserted }.map(\.key)
        }
        return Array(found)
    }

    /// The executions that a task has called, and their descendants.
    func family(ofCallsOf task: Name) -> [Name] {
        (calls[WorkID(holding: task).treeKey] ?? [:]).filter { $0.value.task == task }.keys.flatMap { family(of: $0) }
    }

    /// The first execution of the tree in which an execution is nested (`ParentLink.isNested`).
    func root(of id: Name) -> Name {
        (0..<Executions.maximumDepth).reduce(id) { id, _ in all[id]?.parent.flatMap { $0.isNested ? $0.id : nil } ?? id
        }
    }

    /// Removes a part from `awaitingMemory`, or with nil all parts of the execution.
    mutating func endWait(of part: String?, in key: Name, of account: ExecutionAccount) {
        if let part { awaitingMemory[account]?[key]?.remove(part) }
        if part == nil || awaitingMemory[account]?[key]?.isEmpty == true { awaitingMemory[account]?[key] = nil }
        if awaitingMemory[account]?.isEmpty == true { awaitingMemory[account] = nil }
    }

    /// Counts a write to an execution until `release`. Many executions may be decided before any is read again.
    mutating func reserve(_ bytes: Int, for key: Name, of account: ExecutionAccount) {
        reserved[key] = (bytes + (reserved[key]?.bytes ?? 0), account)
        runningBytes.add(bytes, to: account)
    }

    /// Counts a new execution until `release`. One decision can start many before any of them is read.
    mutating func reserveStart(of key: Name, depth: Int, for account: ExecutionAccount) {
        guard starting[key] == nil else { return }
        starting[key] = (account, depth)
        count(1, atDepth: depth, for: account)
    }

    /// Ends a reservation, because the execution is read again.
    mutating func release(_ key: Name) {
        if let (account, depth) = starting.removeValue(forKey: key) { count(-1, atDepth: depth, for: account) }
        guard let (bytes, account) = reserved.removeValue(forKey: key) else { return }
        runningBytes.add(-bytes, to: account)
    }

    /// Updates an execution's entry, and returns it.
    @discardableResult
    mutating func note(
        _ key: Name, _ summary: ExecutionSummary, _ activity: Activity, created: HybridTimestamp, bytes: Int
    ) -> Entry {
        let profile = profiles[summary.profile]?.box ?? Box(summary.profile)
        let entry = Entry(summary, profile, created: created, bytes: bytes, activity: activity)
        maximumLeadMs = max(maximumLeadMs, created.milliseconds - min(created.milliseconds, summary.createdMs))
        replace(key, with: entry, activity)
        return entry
    }

    mutating func remove(_ key: Name) { replace(key, with: nil, Activity()) }

    private mutating func replace(_ key: Name, with entry: Entry?, _ activity: Activity) {
        let before = all.note(key, entry)
        if entry?.parent == nil { isUnneeded[key] = nil }
        if let link = entry?.parent ?? before?.parent,
            entry?.parent != before?.parent || entry?.isInUse != before?.isInUse
        {
            func update(_ links: inout [Name: [Name: ParentLink]]) {
                links[link.id, default: [:]][key] = entry?.parent
                if links[link.id]?.isEmpty == true { links[link.id] = nil }
            }
            if link.call == nil { update(&children) } else { update(&calls) }
            if link.call != nil, entry?.isInUse != before?.isInUse {
                var inUse = callsInUse[link.id]?.removeValue(forKey: link.task) ?? []
                if entry?.isInUse == true { inUse.insert(key) } else { inUse.remove(key) }
                if !inUse.isEmpty { callsInUse[link.id, default: [:]][link.task] = inUse }
                if callsInUse[link.id]?.isEmpty == true { callsInUse[link.id] = nil }
            }
        }
        bytes += (entry?.bytes ?? 0) - (before?.bytes ?? 0)
        if let before, let entry, before.isInUse, entry.isInUse, before.profile === entry.profile {
            runningBytes.add(entry.bytes - before.bytes, to: entry.account)
        } else {
            if let before { charge(before, sign: -1) }
            if let entry { charge(entry, sign: 1) }
        }
        if let account = before?.account, entry?.isInUse != true || entry?.account != account {
            endWait(of: nil, in: key, of: account)
            if finishing[account]?.root == key || running[account] == 0 { finishing[account] = nil }
        }
        idleSinceMs[key] = activity.idleSinceMs
        if activity.asks { asking.insert(key) } else { asking.remove(key) }
        if let before { count(before, -1) }
        if let entry { count(entry, 1) }
        guard before?.profile !== entry?.profile else { return }
        if let before { count(before.profile, -1) }
        if let entry { count(entry.profile, 1) }
    }

    /// Adds a user of a profile to `profiles`, `byVersion` and `byToken`, or with -1 removes it.
    private mutating func count(_ profile: Box<ExecutionSummary.Profile>, _ sign: Int) {
        let sharers = (profiles[profile.value]?.users ?? 0) + sign
        profiles[profile.value] = sharers > 0 ? (profile, sharers) : nil
        for version in profile.value.versions {
            let users = byVersion[version, default: 0] + sign
            byVersion[version] = users > 0 ? users : nil
        }
        for token in profile.value.tokens {
            let users = byToken[token, default: 0] + sign
            byToken[token] = users > 0 ? users : nil
        }
    }

    /// Adds an entry to `started` and `outcomes`, or with -1 removes it.
    private mutating func count(_ entry: Entry, _ sign: Int) {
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
        guard entry.isInUse else { return endedBytes.add(sign * entry.bytes, to: entry.account) }
        runningBytes.add(sign * entry.bytes, to: entry.account)
        count(sign, atDepth: entry.depth, for: entry.account)
    }

    private mutating func count(_ executions: Int, atDepth depth: Int, for account: ExecutionAccount) {
        running.add(executions, to: account)
        runningAtDepth[depth, default: AccountPool()].add(executions, to: account)
    }
}
