import CRDT
import JSON

/// Something that the sides of a partition did each by itself, and that could not both stay: what a `cluster.healed`
/// event lists.
package struct Conflict: Equatable, Sendable {
    /// What kind of conflict it is.
    package enum Kind: String, CaseIterable, Sendable {
        /// Both sides wrote one field; the later write stays.
        case overwrittenField = "overwritten_field"
        /// Both sides granted the turn in a chat; the higher token stays.
        case doubleGrant = "double_grant"
        /// Both sides let a task be claimed; the higher token stays, and a completed one before any other.
        case doubleClaim = "double_claim"
        /// Both sides had a step of an execution done; the earlier result stays.
        case doubleExecution = "double_execution"
        /// One side timed out a step that the other had answered or given out again; the timeout is void.
        case overruledTimeout = "overruled_timeout"
        /// One side had a step done or undone because of an outcome that has lost; its result does not count.
        case voidResult = "void_result"
        /// One side removed a member, the other changed its role; it stays removed.
        case roleOfRemoved = "role_of_removed"
        /// One side removed a member or retired an agent, on whose behalf the other accepted messages; they are kept and
        /// tagged.
        case spokeAfterRemoval = "spoke_after_removal"
        /// One side revoked the last token of a caller from whom the other accepted more; it is kept.
        case wroteAfterRevocation = "wrote_after_revocation"
    }

    package let kind: Kind
    /// The document, or the queue group.
    package let subject: String
    /// The field, the agent or the event.
    package let detail: String
    /// Two agents, in whichever order they come.
    package static func both(_ a: String, _ b: String) -> String {
        if a.isSame(as: b) { return a }
        return a.utf8.lexicographicallyPrecedes(b.utf8) ? "\(a), \(b)" : "\(b), \(a)"
    }

    /// What stays and what does not, in words or as JSON text.
    package let kept: String
    package let lost: String

    package init(kind: Kind, subject: String, detail: String, kept: String, lost: String) {
        (self.kind, self.subject, self.detail, self.kept, self.lost) = (kind, subject, detail, kept, lost)
    }
}
