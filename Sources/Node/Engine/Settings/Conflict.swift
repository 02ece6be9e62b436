import CRDT
import JSON

/// Incompatible changes that nodes made independently.
///
/// Most kinds are collected during a partition, and listed in its `cluster.healed` event (`ClusterState.noteConflict`).
/// Overruled endings, double starts, creations, definitions and payments are reported whatever their cause, each in an event of its own
/// (`Transaction.report(_:in:as:)`). So is a client's write that has lost (`LostWrite`).
package struct Conflict: Equatable, Sendable {
    package enum Kind: String, CaseIterable, Sendable {
        /// Both sides wrote the same field. The later write wins.
        case overwrittenField = "overwritten_field"
        /// Both sides granted the turn in a chat. The higher token wins.
        case doubleGrant = "double_grant"
        /// A task was claimed on both sides. A completed claim wins, and otherwise the higher token.
        case doubleClaim = "double_claim"
        /// Both sides ran a step of an execution. The earlier result wins.
        case doubleExecution = "double_execution"
        /// One side timed out a step that the other had completed or reassigned. The timeout is void.
        case overruledTimeout = "overruled_timeout"
        /// One side ended or cancelled an execution that has a different status or output after the merge.
        case overruledEnding = "overruled_ending"
        /// One side ran a step because of an outcome that was overruled. Its result is void.
        case voidResult = "void_result"
        /// Both sides started one execution with different workflows, versions or inputs.
        case doubleStart = "double_start"
        /// Both sides created a chat with one id. The later one is merged into the earlier one, or renamed.
        case doubleCreation = "double_creation"
        /// Two callers took the same name for a workflow or schedule. A manager keeps it, or else the earlier one.
        case doubleDefinition = "double_definition"
        /// Both sides made a grant or transfer under one id. The later one is reversed.
        case doublePayment = "double_payment"
        /// One side removed a member while the other changed its role. The removal wins.
        case roleOfRemoved = "role_of_removed"
        /// One side removed or demoted a member of a chat. The other side's changes by it, or of it, do not count.
        case voidChange = "void_change"
        /// One side removed a member or retired an agent while the other accepted its messages. The messages are kept
        /// and tagged.
        case spokeAfterRemoval = "spoke_after_removal"
        /// One side revoked a caller's last token while the other accepted its writes. The writes are kept.
        case wroteAfterRevocation = "wrote_after_revocation"
    }

    /// The type of the event for a single conflict.
    package static let eventType = "cluster.conflict"

    package let kind: Kind
    /// The name of the affected document or queue group.
    package let subject: String
    /// The affected field, agent or event within `subject`.
    package let detail: String
    /// Lists two agents in sorted order, or one if they are the same.
    package static func both(_ a: String, _ b: String) -> String {
        if a.isSame(as: b) { return a }
        return a.utf8.lexicographicallyPrecedes(b.utf8) ? "\(a), \(b)" : "\(b), \(a)"
    }

    /// The winning and the losing value, as prose or JSON text.
    package let kept: String
    package let lost: String

    package init(kind: Kind, subject: String, detail: String, kept: String, lost: String) {
        (self.kind, self.subject, self.detail, self.kept, self.lost) = (kind, subject, detail, kept, lost)
    }

    /// Reads the output of `json`.
    init?(json: JSONValue) {
        guard let kind = json["kind"]?.string.flatMap(Kind.init(rawValue:)) else { return nil }
        func text(_ field: String) -> String { json[field]?.string ?? "" }
        self.init(kind: kind, subject: text("subject"), detail: text("detail"), kept: text("kept"), lost: text("lost"))
    }

    var json: JSONValue {
        .object([
            ("kind", .string(kind.rawValue)), ("subject", .string(subject)), ("detail", .string(detail)),
            ("kept", .string(kept)), ("lost", .string(lost)),
        ])
    }
}
