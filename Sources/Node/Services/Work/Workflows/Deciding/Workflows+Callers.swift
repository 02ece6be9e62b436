import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The reconciler of the tasks that have made calls. It passes their changes on to their children.
extension Workflows {
    static let callerReconciler = Reconciler<Self>(
        queue: { $1(&$0.reviews.callerChecks) },
        index: { try $0.reviews.review(caller: $1, &$0.waits, &$0.executions, $2) },
        decide: { try $0.reviews.delete(obsolete: $1, &$0.executions, &$3) })
}
