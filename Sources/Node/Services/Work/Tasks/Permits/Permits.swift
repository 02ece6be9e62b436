import CRDT
import Engine
import JSON
import ServiceKit

/// Cluster-wide semaphores, for concurrency keys and for the limits of agents (docs/reference/tasks.md).
///
/// The tasks of one key or agent have different coordinators, and a task may need both a key and a slot of an agent. So
/// the work keeps its coordinator, and asks for a `Permit`, which is a small document. Each queue has a coordinator of its
/// own, which grants the permits. The work's coordinator deletes a permit that is no longer needed (`PermitNeed`), so
/// nothing remains of finished work or of an idle key. A key is always taken before a slot, which rules out a deadlock
/// between the two.
///
/// The index follows each write at once, unlike that of a reconciler. A node that has taken over a queue (`Handover`)
/// therefore knows every grant of its predecessor.
package struct Permits: Service, ~Copyable {
    package static let declarations = Declarations(workKinds: [.permit])
    package static let reconcilers = [
        Reconciler<Self>(queue: { $1(&$0.changedQueues) }, decide: { $0.decide($1, &$3) })
    ]
    package static let background: [BackgroundWork<Self>] = [
        .serve { if $0.reload($1) { reconcilers[0].run(&$0, &$1) } }
    ]

    static let retryMs: UInt64 = 1_000

    /// Its keys are the names of queues, which have no documents.
    private var changedQueues = ReconcileQueue(DocumentKind(rawValue: "permit-queue"))
    private(set) var all: [Name: Permit] = [:]
    private var queues: [Name: PermitQueue] = [:]
    private var byWork: [Permit.Work: Set<Name>] = [:]
    private var countByDocument: [Name: Int] = [:]
    /// Whether a snapshot may have changed any permit.
    private var isStale = true

    package init() {}

    // MARK: - Reading

    /// The permits of a task or an execution, the oldest first.
    func permits(of work: Permit.Work) -> [Permit] { byWork[work]?.sorted().compactMap { all[$0] } ?? [] }

    /// Whether the work in a document has a permit. Its details are needed until that is released.
    static func exist(for document: String, _ tx: borrowing Transaction) -> Bool {
        tx.reading(Self.self) { $0.countByDocument[Name(document)] != nil }
    }

    /// The concurrency key that work holds or waits for.
    static func key(of work: Permit.Work, _ tx: borrowing Transaction) -> Name? {
        tx.reading(Self.self) { $0.permits(of: work).first { $0.resource == .key }?.name }
    }

    static func awaitsKey(_ work: Permit.Work, _ tx: borrowing Transaction) -> Bool {
        tx.reading(Self.self) { $0.awaitedKey(of: work) != nil }
    }

    /// Work that both sides of a partition have started has two permits, and needs only one.
    private func awaitedKey(of work: Permit.Work) -> Permit? {
        let keys = permits(of: work).filter { $0.resource == .key }
        return keys.contains { $0.state == .granted } ? nil : keys.first
    }

    /// Whether work waits for a key that no other work holds or waits for before it.
    func isNextForKey(_ work: Permit.Work) -> Bool {
        awaitedKey(of: work).flatMap { queues[$0.queue]?.count(before: $0) } == 0
    }

    /// A task's permit for an agent, preferably a granted one.
    func slot(of agent: Name, for task: Name) -> Permit? {
        let slots = permits(of: .task(task)).filter { $0.resource == .agent && $0.name == agent }
        return slots.first { $0.state == .granted } ?? slots.first
    }

    /// Whether a task has to wait before it requests a slot of an agent. Each node queues only its next task there, so
    /// the nodes take turns, and a backlog causes no writes.
    func isBehindRequest(of node: ReplicaID, _ ticket: TaskTicket, at agent: Name) -> Bool {
        guard !queues.isEmpty, let queue = queues[Permit.queue(ofAgent: agent)] else { return false }
        return queue.hasRequest(of: node, priority: ticket.priority, isStrict: ticket.isStrict)
            && slot(of: agent, for: ticket.task)?.state != .granted
    }

    /// A human-readable reason; nil unless the work waits for its concurrency key.
    static func reason(toWaitForKey work: Permit.Work, _ tx: borrowing Transaction) -> String? {
        let reader = tx.caller
        return tx.reading(Self.self) { permits in
            guard let permit = permits.awaitedKey(of: work), let queue = permits.queues[permit.queue] else {
                return nil
            }
            let place = "number \(queue.count(before: permit) + 1) in the queue for the concurrency key \(permit.name)"
            if let holder = permits.holder(before: permit, for: reader) {
                return "\(place), which \(holder.text) holds"
            }
            return queue.granted.isEmpty && queue.needsMajority
                ? "\(place), which needs a majority of the nodes" : place
        }
    }

    /// The id of the task or execution that holds the key for which work waits.
    static func holder(ofKeyAwaitedBy work: Permit.Work, _ tx: borrowing Transaction) -> Name? {
        let reader = tx.caller
        return tx.reading(Self.self) { permits in
            permits.awaitedKey(of: work).flatMap { permits.holder(before: $0, for: reader) }?.id
        }
    }

    /// Only operators and the owner of a key may see who holds it.
    private func holder(before permit: Permit, for reader: Caller) -> Permit.Work? {
        guard reader.isOperator || reader.owner.key == permit.owner else { return nil }
        return queues[permit.queue]?.granted.min().flatMap(Permit.Work.init(permit:))
    }

    /// A human-readable reason; nil unless all slots of the agent are taken.
    static func reason(toWaitForAgent agent: Name, _ tx: borrowing Transaction) -> String? {
        let taken = tx.reading(Self.self) { $0.queues[Permit.queue(ofAgent: agent)]?.granted.count }
        guard let taken, let limit = tx.agents.clusterConcurrency(of: agent), taken >= limit else { return nil }
        return "\(agent.shown) has reached its cluster_concurrency of \(limit)"
    }

    // MARK: - Writing

    /// Queues new work for its concurrency key. Call it in the request that has created the work's document, so that no
    /// node sees one without the other.
    ///
    /// - Parameter owner: The owner of the key; by default that of the document.
    static func request(
        key: Name, of owner: Owner? = nil, for work: Permit.Work, in document: String, isStrict: Bool,
        _ tx: inout Transaction
    ) throws(NodeError) {
        var permit = Permit()
        (permit.name, permit.owner) = (key, (owner ?? Owner(tx.documents.owner(of: document))).key)
        (permit.document, permit.isStrict) = (document, isStrict)
        try add(permit, for: work, &tx)
    }

    static func add(_ permit: Permit, for work: Permit.Work, _ tx: inout Transaction) throws(NodeError) {
        var permit = permit
        permit.id = Permit.id(for: work, at: tx.cluster.uniqueStamp())
        try tx.with(Self.self) { try $0.write(permit, as: permit.state, &$1) }
    }

    static func release(_ id: Name, _ tx: inout Transaction) throws(NodeError) {
        try tx.put(DocumentKind.permit.name(id), [.remove])
        try tx.with(Self.self) { permits, _ in permits.note(id, nil) }
    }

    /// Every write creates the document. If it crosses a release, the permit then returns and is released again, instead
    /// of leaving a field without a document. The node writes in its own name, because a memory limit that stopped a queue
    /// would never be lifted.
    private mutating func write(_ permit: Permit, as state: Permit.State, _ tx: inout Transaction) throws(NodeError) {
        var permit = permit
        (permit.state, permit.node, permit.atMs) = (state, tx.cluster.me, tx.nowMs)
        let owner = Owner(tx.documents.owner(of: permit.document))
        _ = try tx.acting(as: .node) {
            try $0.put(DocumentKind.permit.name(permit.id), [.create, Permit.stored.set(permit)], for: owner)
        }
        note(permit.id, permit)
    }

    // MARK: - Granting

    private mutating func decide(_ name: Name, _ tx: inout Transaction) -> NextCheck {
        reload(tx)
        guard queues[name]?.pendingCount ?? 0 > 0 else { return .onChange }
        guard tx.cluster.coordinator(of: name.text, preferred: nil) == tx.cluster.me else {
            return NextCheck(atMs: nil, isLive: true)
        }
        do throws(NodeError) { for action in actions(for: name, &tx) { try carryOut(action, &tx) } } catch {
            tx.report(error, while: "granting a permit for \(name.shown)")
            return NextCheck(atMs: tx.nowMs + Self.retryMs, isLive: true)
        }
        return NextCheck(atMs: nil, isLive: true)
    }

    /// The arrival of the majority's lease counts as a change of the members, so it causes another decision.
    private func actions(for name: Name, _ tx: inout Transaction) -> [PermitQueue.Action] {
        guard let queue = queues[name] else { return [] }
        let limit = queue.resource == .key ? 1 : tx.agents.clusterConcurrency(of: queue.name) ?? .max
        guard queue.needsMajority, tx.cluster.leasedMajority().isHere else { return queue.actions(limit: limit, nil) }
        return queue.actions(limit: limit, PermitQueue.Tenure(node: tx.cluster.me, sinceMs: tx.cluster.leasedSinceMs))
    }

    private mutating func carryOut(_ action: PermitQueue.Action, _ tx: inout Transaction) throws(NodeError) {
        switch action {
        case .grant(let id): if let permit = all[id] { try write(permit, as: .granted, &tx) }
        case .propose(let id): if let permit = all[id] { try write(permit, as: .proposed, &tx) }
        case .confirm(let id):
            if tx.cluster.isStored(Permit.stored.name, of: .permit, id, by: .majority) { try carryOut(.grant(id), &tx) }
        }
    }

    // MARK: - Following the log

    package static let interests = Interests(documents: [.permit, .agent])

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        switch change {
        case .document(.permit, let id): read(id, tx)
        case .document(.agent, let agent):
            let name = Permit.queue(ofAgent: agent)
            if queues[name] != nil { changedQueues.recheck(name) }
        case .everything: isStale = true
        case .document, .event: break
        }
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        if case .stored(.permit, let id) = occurrence, let permit = all[id] { changedQueues.recheck(permit.queue) }
    }

    /// Rebuilds the index after a snapshot, and returns whether it had to. The background work calls it before that of
    /// the services that read the index.
    @discardableResult
    mutating func reload(_ tx: borrowing Transaction) -> Bool {
        guard exchange(&isStale, with: false) else { return false }
        (all, queues, byWork, countByDocument) = ([:], [:], [:], [:])
        for id in tx.keys(of: .permit).sorted() { read(id, tx) }
        return true
    }

    private mutating func read(_ id: Name, _ tx: borrowing Transaction) {
        guard tx.documents.exists(DocumentKind.permit.name(id)) else { return note(id, nil) }
        do throws(NodeError) {
            var permit = try Permit.stored.value(of: id, tx)
            permit?.id = id
            note(id, permit)
        } catch {
            tx.report(error, while: "reading the permit \(id.shown)")
        }
    }

    /// Updates the index; nil removes a permit.
    private mutating func note(_ id: Name, _ permit: Permit?) {
        guard all[id] != permit, let work = Permit.Work(permit: id) else { return }
        if let old = exchange(&all[id], with: permit) {
            let (queue, document) = (old.queue, Name(old.document))
            queues[queue]?.remove(old)
            if queues[queue]?.count == 0 { queues[queue] = nil }
            byWork[work]?.remove(id)
            if byWork[work]?.isEmpty == true { byWork[work] = nil }
            countByDocument[document] = countByDocument[document].flatMap { $0 > 1 ? $0 - 1 : nil }
            changedQueues.recheck(queue)
        }
        guard let permit else { return }
        queues[permit.queue, default: PermitQueue(permit.resource, permit.name)].insert(permit)
        byWork[work, default: []].insert(id)
        countByDocument[Name(permit.document), default: 0] += 1
        changedQueues.recheck(permit.queue)
    }

    package func checkInvariants(_ tx: borrowing Transaction) {
        let queued = queues.values.reduce(0) { $0 + $1.count }
        precondition(queued == all.count, "the queues have \(queued) permits, but there are \(all.count)")
    }

    package func measure(into out: inout MetricsWriter) {
        let held = queues.values.reduce(0) { $0 + $1.granted.count }
        out.gauge("permits_held", "Concurrency keys and slots of agents that tasks and executions hold.", held)
        out.gauge(
            "permits_waiting", "Requests that wait for a concurrency key or a slot of an agent.", all.count - held)
    }

    /// A human-readable reason; nil unless a key or the limit of an agent keeps a task from starting.
    static func reason(toWaitForPermit state: TaskState, _ tx: borrowing Transaction) -> String? {
        guard state.status == .open else { return nil }
        if let reason = Permits.reason(toWaitForKey: state.keyedWork, tx) { return reason }
        let requested = permits(of: .task(state.id), tx).filter { $0.resource == .agent }.map(\.name)
        for agent in requested + state.terms.reservedFor {
            if let reason = Permits.reason(toWaitForAgent: agent, tx) { return reason }
        }
        return nil
    }

    static func permits(of work: Permit.Work, _ tx: borrowing Transaction) -> [Permit] {
        tx.reading(Permits.self) { $0.permits(of: work) }
    }
}

extension WorkID {
    /// Whether it holds or awaits a concurrency key or an agent's slot.
    func hasPermit(_ tx: borrowing Transaction) -> Bool { Permits.exist(for: document, tx) }
}
