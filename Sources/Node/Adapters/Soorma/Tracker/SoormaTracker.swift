import Engine
import JSON
import ServiceKit
import Soorma
import SoormaMemory

/// Soorma's tracker (docs/compatibility/soorma-tracker.md). It stores nothing: plan reports are computed from plan
/// documents, task contexts and events.
package struct SoormaTracker: Service, ~Copyable {
    /// Plans by parent plan.
    private var plans = DocumentIndex(.plan) { key, field, value, terms in
        guard field.isEqual(to: "parentPlanId") else { return }
        terms.insert(Tenancy.key(try JSONType.anyName.read(value, of: field), besides: key))
    }
    /// Task contexts by plan, and by the delegation groups of their sub-tasks.
    private var tasks = DocumentIndex(.taskContext) { key, field, value, terms in
        if field.isEqual(to: "planId") {
            terms.insert("plan/\(Tenancy.key(try JSONType.anyName.read(value, of: field), besides: key))")
        }
        let prefixes = DocumentIndex.subTaskPrefixes
        guard field.starts(with: prefixes.pending) || field.starts(with: prefixes.done) else { return }
        let info = try JSONType.json.read(value, of: field)
        guard let group = TaskRecord.group(of: info.elements?.last ?? info) else { return }
        terms.insert("group/\(Tenancy.key(group, besides: key))")
    }

    package init() {}

    // MARK: - Following documents

    package static let interests = Interests(documents: [.plan, .taskContext])

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        plans.follow(change)
        tasks.follow(change)
    }

    package static let background: [BackgroundWork<Self>] = [.index { $0.refreshIndexes($1) }]

    private mutating func refreshIndexes(_ tx: borrowing Transaction) {
        guard plans.isRefreshDue || tasks.isRefreshDue else { return }
        plans.refresh(tx, within: tx.meter)
        tasks.refresh(tx, within: tx.meter)
    }

    package func measure(into out: inout MetricsWriter) {
        out.gauge(
            "tracker_links", "Plans and groups in the tracker's index.",
            plans.termCount + tasks.termCount)
    }

    // MARK: - Requests

    /// Updates the indexes that requests use.
    mutating func prepare(_ tx: inout Transaction) throws(NodeError) {
        try plans.prepare(tx)
        try tasks.prepare(tx)
        try tx.with(SoormaMemory.self) { try $0.prepare($1) }
    }

    /// The limit on delegated tasks that are read for one plan.
    static let maximumTasks = 256

    func history(of path: PlanPath, _ tx: borrowing Transaction) throws(NodeError) -> PlanHistory {
        let (plan, tenancy) = (path.plan, path.tenancy)
        let keys = tasks.keys("plan/\(Tenancy.key(tenancy.tenant, plan))")
        var delegated: [TaskRecord] = []
        for key in keys {
            guard delegated.count < Self.maximumTasks, !tx.meter.isExhausted else { throw .beyondTracker("tasks") }
            if let task = try TaskRecord(key, tx.documents, tx.meter) { delegated.append(task) }
        }
        guard let history = try PlanHistory(plan, tenancy, tasks: delegated.reversed(), tx) else {
            throw .notFound(
                "this tenant has no plan \(plan.shown), and no context or recent event names it")
        }
        return history
    }

    func subPlans(of path: PlanPath, _ tx: borrowing Transaction) throws(NodeError) -> [PlanRecord] {
        try Self.list(plans.keys(Tenancy.key(path.tenancy.tenant, path.plan)), tx)
    }

    static func plans(of path: SessionPath, _ tx: inout Transaction) throws(NodeError) -> [PlanRecord] {
        try tx.with(SoormaMemory.self) { try list($0.plans(ofSession: path.session, path.tenancy, $1), $1) }
    }

    /// The limit on plans in one response.
    private static let maximumPlans = 1_000

    /// Reads the plans with these keys, sorted oldest first.
    private static func list(_ keys: some Sequence<Name>, _ tx: borrowing Transaction) throws(NodeError) -> [PlanRecord]
    {
        var records: [PlanRecord] = []
        for key in keys {
            guard records.count < maximumPlans, !tx.meter.isExhausted else { throw .beyondTracker("plans") }
            if let record = try PlanRecord(key, tx.documents, tx.meter) { records.append(record) }
        }
        return records.sorted { ($0.createdMs, $0.planID) < ($1.createdMs, $1.planID) }
    }

    /// A delegation group exists as long as its parent task has a context.
    func delegationGroup(_ path: GroupPath, _ tx: borrowing Transaction) throws(NodeError) -> DelegationGroup {
        guard let key = tasks.newest("group/\(Tenancy.key(path.tenancy.tenant, path.group))"),
            let task = try TaskRecord(key, tx.documents, tx.meter)
        else {
            throw .notFound("no task of this tenant has the delegation group \(path.group.shown); it may have ended")
        }
        return DelegationGroup(id: path.group, task: task)
    }
}

extension NodeError {
    /// The tracker's responses have no pages, and a part of the items would give wrong counts.
    static func beyondTracker(_ items: String) -> NodeError {
        .invalid("the tracker cannot read this many \(items) at once; use smaller plans, or page with GET /api/events")
    }
}
