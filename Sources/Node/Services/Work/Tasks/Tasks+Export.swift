import Accounts
import CRDT
import Engine
import JSON
import ServiceKit

extension Tasks {
    package static let exports: [ExportRule] = [
        ExportRule(.task) { document, _, tx in
            guard !tx.documents.exists(document.name) else { return try .existingWork(document, tx) }
            let fields = document.stored
            guard let created = fields.map(\.stamp).min(), let state = try TaskState(fields, created: created),
                state.id == document.key, !state.id.isOfferedTask
            else { throw NodeError.invalid("the task has no terms, or those of another id; export it again") }
            // The shares of the reward belong to nodes, so an unsettled one is reserved again.
            let prefix = TaskField.reward + "/"
            let shares = Subtotals.counted(fields.filter { $0.name.hasPrefix(prefix) })
            let isUnpaid =
                try BoundedCounter(TaskField.reward, of: document.name, adding: shares).value > 0
                && state.record.paid == nil
            return .work(hasEnded: state.status.isFinal && !isUnpaid) { tx in
                // A refusal after the first write would delete the task, also from a backup that joins later.
                if isUnpaid { try Accounts.gather(state.terms.reward, of: state.terms.createdBy, &tx) }
                if tx.documents.exists(document.name) {
                    // The import has staged all fields of this large item.
                    for field in fields where field.name.hasPrefix(prefix) {
                        try tx.put(document.name, [.unset(field: field.name)], for: document.owner)
                    }
                } else {
                    try document.filter { !$0.name.hasPrefix(prefix) }.write(keepingTimes: true, &tx)
                }
                if isUnpaid {
                    guard let reward = try reserveReward(for: state.terms, &tx) else {
                        throw NodeError.conflict(
                            "other nodes hold the credits for its reward; import it at one of them")
                    }
                    try tx.put(document.name, reward, for: document.owner)
                }
                guard !state.status.isFinal, let key = state.terms.concurrencyKey else { return }
                try Permits.request(
                    key: key, for: .task(state.id), in: document.name, isStrict: state.terms.strict, &tx)
            }
        }.with {
            $0.events = EventRule()
            $0.events?.history = ("hypha.tasks.>", { $0.name($0.view.correlation) })
        },
        .omitted(.permit, "imported work queues for its concurrency key again"),
        .omitted(Attachments.kind, "the imported output of tasks keeps its files until it is purged"),
    ]
}
