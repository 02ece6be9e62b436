import CRDT
import Engine
import JSON
import ServiceKit

extension Retention {
    package static let exports: [ExportRule] = [
        ExportRule(.retention) { document, options, tx in
            guard document.name == RetentionRules.policies else {
                return .omitted(reason: "the export lacks the deleted events, and these records would delete others")
            }
            guard document.contents.count == 1, let pattern = TopicPattern(Name(document.contents[0].name)),
                document.entry != nil
            else { throw NodeError.invalid("expected one policy; export it again") }
            _ = try RetentionPolicy.jsonType.read(stored: document.contents[0].value, at: "of the policy")
            let hasEvents = tx.mayHaveArchived(from: 0) || !tx.retention.positions(matching: pattern).isEmpty
            guard hasEvents || document.isFromThisCluster(tx), !options.overwrites, !document.isStored(tx) else {
                return options.copy(document, tx)
            }
            return .omitted(reason: "the policy could delete events of this cluster; --overwrite sets it")
        }.preparing { $0.name == RetentionRules.policies ? $0.split { $0 } : [$0.filter { _ in false }] },
        .omitted(.overflow, "they describe the memory of the cluster's nodes"),
    ]
}
