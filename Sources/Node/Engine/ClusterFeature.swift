/// A format or a replicated rule that nodes of the previous release would misread (docs/internals/versions.md).
///
/// This is the only place that knows the cluster version of a feature. Delete a case, and the code that runs without
/// the feature, when the version before it leaves `Frame.protocols`.
package enum ClusterFeature: Sendable {
    /// Tasks, executions and queue groups are closed to callers that have no part in them.
    case ownedWork
    /// Deleting a context key or a chat erases its earlier values.
    case erasedValues
    /// A chat refuses a message whose processor does not answer.
    case refusingProcessors
    /// An answer names the question that its author has seen.
    case boundAnswers
    /// The SDKs' default leases of direct messages and queue jobs.
    case leasedDeliveries
    /// A reader's position in a chat records which messages it was given.
    case exactReadMarks
    /// A repeated write with the same id has no second effect.
    case writeIDs

    package var version: UInt8 { 13 }
}
