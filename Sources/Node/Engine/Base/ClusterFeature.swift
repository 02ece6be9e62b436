/// A format or a replicated rule that nodes of the previous release would misread (docs/internals/versions.md).
///
/// This is the only place that knows the cluster version of a feature. Delete a case, and the code that runs without
/// the feature, when the version before it leaves `Frame.protocols`.
package enum ClusterFeature: Sendable {
    /// Tasks, executions and queue groups are closed to callers that have no part in them.
    case ownedWork
    /// A deletion of events frees their ids, so that erased values can be imported again.
    case erasedValues
    /// The coordinator of a mailbox grants all its leases, and peers renew each other's queue jobs.
    case leasedDeliveries
    /// A majority decides conditional writes and the endings of votes.
    case exclusiveDecisions
    /// Patches of context values and changes of chats are recorded beside their results, so that concurrent ones merge.
    case recordedChanges

    package var version: UInt8 { 13 }
}
