import CRDT
import Engine
import JSON
import ServiceKit

extension Tasks {
    package static let exports: [ExportRule] = [
        ExportRule(.task) { document, _, tx in try decide(task: document, &tx) }
            .with { $0.history = ("hypha.tasks.>", { $0.name($0.view.correlation) }) },
        .omitted(.permit, "they belong to unfinished work"),
        .omitted(Attachments.kind, "the imported output of tasks keeps its files until it is purged"),
    ]

    private static func decide(task document: ExportedDocument, _ tx: inout Transaction) throws -> ImportDecision {
        guard !tx.documents.exists(document.name) else { return try .existingWork(document, tx) }
        let fields = document.stored
        guard let created = fields.map(\.stamp).min(), let state = try TaskState(fields, created: created),
            state.id == document.key, !state.id.isStep
        else { throw NodeError.invalid("the task has no terms, or those of another id; export it again") }
        let prefix = TaskField.reward + "/"
        let shares = fields.filter { $0.name.hasPrefix(prefix) }
        guard TaskRegistry.decider(of: state, decides: false, &tx).isAtRest,
            try BoundedCounter(TaskField.reward, of: document.name, adding: Subtotals.counted(shares)).value <= 0
        else { return .unfinished }
        // The task arrives without the shares of its reward, so no node can pay them again.
        return .write { tx in
            guard tx.documents.exists(document.name) else {
                return try document.filter { !$0.name.hasPrefix(prefix) }.write(keepingTimes: true, &tx)
            }
            // The import has staged all fields of this large item.
            for share in shares { try tx.put(document.name, [.unset(field: share.name)], for: document.owner) }
        }
    }
}
