import CRDT
import Engine
import JSON
import Kit
import Soorma
import SoormaMemory

/// Soorma's tracker (docs/reference/soorma-tracker.md). It stores nothing of its own: it reports on plans from their documents,
/// from the contexts of tasks, and from events.
package struct SoormaTracker: Service {
    package typealias Request = SoormaTrackerRequest

    /// Finds plans by the plan that they are a part of.
    private var plans = DocumentIndex(.plan) { key, field, value, terms in
        guard field.isEqual(to: "parentPlanId"), let plan = value.jsonText else { return }
        terms.insert(Tenancy.key(String(decoding: plan, as: UTF8.self), besides: key))
    }
    /// Finds the contexts of tasks by plan, and by the groups of their sub-tasks.
    private var tasks = DocumentIndex(.taskContext) { key, field, value, terms in
        if field.isEqual(to: "planId"), let plan = value.jsonText {
            terms.insert(term("plan", Tenancy.key(String(decoding: plan, as: UTF8.self), besides: key)))
        }
        let prefixes = DocumentIndex.subTaskPrefixes
        guard field.starts(with: prefixes.pending) || field.starts(with: prefixes.done),
            let info = try? JSONValue(value),
            let group = TaskRecord.group(of: info.elements?.last ?? info)
        else { return }
        terms.insert(term("group", Tenancy.key(group, besides: key)))
    }

    private static func term(_ owner: String, _ key: [UInt8]) -> [UInt8] { Array("\(owner)/".utf8) + key }

    package init() {}

    // MARK: - Following documents

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        plans.follow(change)
        tasks.follow(change)
    }

    package mutating func advance(_ tx: inout Transaction) {
        guard plans.isRefreshDue || tasks.isRefreshDue, !tx.cluster.isCatchingUp else { return }
        plans.refresh(tx.documents, within: tx.meter)
        tasks.refresh(tx.documents, within: tx.meter)
    }

    package func measure(into out: inout MetricsWriter) {
        out.gauge(
            "tracker_links", "Plans and groups that plans and tasks belong to, as last read.",
            plans.termCount + tasks.termCount)
    }

    // MARK: - Requests

    /// `memory` is the service that stores the plans.
    package mutating func answer(
        _ request: SoormaTrackerRequest, _ call: Call, _ body: RawSpan, _ memory: inout SoormaMemory,
        _ tx: inout Transaction
    ) throws(NodeError) {
        try plans.prepare(tx)
        try tasks.prepare(tx)
        try memory.prepare(tx)
        let tenancy = request.tenancy
        switch request.request {
        case .plan(let plan): reaction.reply(call.id, try story(of: plan, tenancy, tx).progress)
        case .actions(let plan):
            reaction.reply(call.id, .array(try story(of: plan, tenancy, tx).actions.list.map(\.json)))
        case .timeline(let plan): reaction.reply(call.id, try story(of: plan, tenancy, tx).timeline)
        case .metrics(let agent, let period):
            let nowMs = tx.nowMs
            reaction.reply(call.id, try Self.metrics(of: agent, period: period, tenancy, nowMs: nowMs, tx))
        case .subPlans(let plan):
            let keys = plans.keys(Tenancy.key(tenancy.tenant, plan))
            reaction.reply(call.id, Self.list(keys, tx))
        case .sessionPlans(let session):
            let keys = memory.plans(ofSession: session, tenancy, tx)
            reaction.reply(call.id, Self.list(keys, tx))
        case .delegationGroup(let group): reaction.reply(call.id, try delegationGroup(group, tenancy, tx))
        case .startPlan: try Self.startPlan(call.id, tenancy, body, &memory, &tx)
        case .progress(let plan): try Self.publishProgress(call.id, plan, tenancy, body, &tx)
        }
    }

    /// The most delegated tasks of a plan that are looked at.
    static let maximumTasks = 256

    private func story(of plan: String, _ tenancy: Tenancy, _ tx: borrowing Transaction) throws(NodeError) -> PlanStory {
        let keys = tasks.keys(Self.term("plan", Tenancy.key(tenancy.tenant, plan))).prefix(Self.maximumTasks)
        var delegated: [TaskRecord] = []
        for key in keys where !tx.meter.isExhausted {
            if let task = TaskRecord(key, tx.documents, tx.meter) { delegated.append(task) }
        }
        guard let story = try PlanStory(plan, tenancy, tasks: delegated.reversed(), tx) else {
            throw .notFound(
                "nothing is known of plan \(plan.prefix(64)) of this tenant: no plan, no context, and no event among "
                    + "those that are looked at")
        }
        return story
    }

    /// The most plans of one answer.
    private static let maximumPlans = 1_000

    /// Plans, the oldest first.
    private static func list(_ keys: some Sequence<[UInt8]>, _ tx: borrowing Transaction) -> JSONValue {
        var records: [PlanRecord] = []
        for key in keys.prefix(maximumPlans) where !tx.meter.isExhausted {
            if let record = PlanRecord(key, tx.documents, tx.meter) { records.append(record) }
        }
        return .array(records.sorted { ($0.createdMs, $0.planID) < ($1.createdMs, $1.planID) }.map(\.json))
    }

    /// A group of sub-tasks is known for as long as its task has a context.
    private func delegationGroup(
        _ group: String, _ tenancy: Tenancy, _ tx: borrowing Transaction
    ) throws(NodeError) -> JSONValue {
        let keys = tasks.keys(Self.term("group", Tenancy.key(tenancy.tenant, group)))
        guard let key = keys.first(where: { _ in true }), let task = TaskRecord(key, tx.documents, tx.meter)
        else {
            throw .notFound("no task of this tenant keeps the delegation group \(group.prefix(64)); it may have ended")
        }
        let subTasks = task.subTasks.filter { $0.group?.isSame(as: group) ?? false }
        return .object([
            ("group_id", .string(group)), ("parent_task_id", .string(task.taskID)), ("plan_id", .optional(task.planID)),
            ("total_tasks", .number(subTasks.count)), ("completed_tasks", .number(subTasks.count(where: \.isOver))),
            ("created_at", .time(task.createdMs)),
        ])
    }
}
