import CRDT
import Engine
import JSON
import ServiceKit

/// A bug that has stopped the function of a step (docs/reference/journal.md).
///
/// The task stays open, but not for the versions that have met a bug at this point of its journal. So it continues as
/// soon as other code is connected, and no version tries twice. The pause ends when a worker gets further, suspends the
/// task or fails it, and with a `Resumption`.
///
/// A cancellation changes the path of the function, so each version may try once more. Its cleanup can then pause too.
struct BugPause: Equatable, JSONRecord {
    /// The versions that may not take a task.
    struct Versions: Hashable, Sendable {
        /// After this many, all versions are excluded. Forgetting one could let the workers take turns forever.
        static let maximumCount = 64

        /// Nil represents the workers without a version.
        fileprivate(set) var names: [String?] = []

        func contains(_ version: String?) -> Bool { names.count >= Self.maximumCount || names.contains(version) }
    }

    /// A client's request to end a pause. Any node may write it, and the task's coordinator carries it out.
    struct Resumption: Equatable, JSONRecord {
        /// That of the pause.
        var token = FencingToken.lowest
        var accepts = false

        static let fields: [JSONField<Self>] = [.required("token", \.token, .record), .flag("accept", \.accepts)]
    }

    /// The first token of the claim that has begun it. It stays if other versions pause too, so that a concurrent
    /// `Resumption` still applies.
    private(set) var token = FencingToken.lowest
    private(set) var failure = WorkFailure()
    private(set) var versions = Versions()
    /// The point in the journal. The head would not do, because each try appends an `attempt` entry.
    private var restarts = 0, operationCount = 0
    private var isInCleanup = false

    static let fields: [JSONField<Self>] = [
        .required("token", \.token, .record), .required("failure", \.failure, .record),
        .field("versions", \.versions.names, .list(of: .optional(.text))), .field("restarts", \.restarts, .revision),
        .field("operations", \.operationCount, .count), .flag("cleanup", \.isInCleanup),
    ]

    init() {}

    init(_ failure: WorkFailure, under claim: TaskClaim, in record: TaskRecord, after cancellation: Cancellation?) {
        (token, self.failure) = (record.standingPause?.token ?? claim.firstToken, failure)
        (restarts, operationCount) = (record.line.restarts, record.line.operations.count)
        (versions, isInCleanup) = (record.excludedVersions(after: cancellation), cancellation != nil)
        if !versions.contains(claim.version) { versions.names.append(claim.version) }
    }

    fileprivate func applies(after cancellation: Cancellation?) -> Bool { cancellation == nil || isInCleanup }

    fileprivate func isOvertaken(by line: JournalLine) -> Bool {
        (line.restarts, line.operations.count) > (restarts, operationCount)
    }
}

extension TaskRecord {
    var hasPaused: Bool { latestPause != nil }

    /// The latest pause, unless a worker has got further. It also stands while another version tries.
    var standingPause: BugPause? { latestPause.flatMap { $0.isOvertaken(by: line) ? nil : $0 } }

    var pendingResumption: BugPause.Resumption? { resumption.flatMap { $0.token == standingPause?.token ? $0 : nil } }

    /// Set while the task waits for other code or for a client.
    func pause(after cancellation: Cancellation?) -> BugPause? {
        guard let standingPause, !isCompleted, decisionState == .open, pendingResumption == nil else { return nil }
        return standingPause.applies(after: cancellation) ? standingPause : nil
    }

    func excludedVersions(after cancellation: Cancellation?) -> BugPause.Versions {
        standingPause.flatMap { $0.applies(after: cancellation) ? $0.versions : nil } ?? BugPause.Versions()
    }

    /// The write that requests the end of the standing pause; nil if it would add nothing to a pending request. With
    /// `accepts`, the next replay tolerates mismatches with the journal.
    func requestToResume(at address: TaskAddress, accepts: Bool) -> DocumentMap.Change? {
        guard let token = standingPause?.token else { return nil }
        if let pendingResumption, pendingResumption.accepts || !accepts { return nil }
        return address.prefixed(TaskField.resumption.set(BugPause.Resumption(token: token, accepts: accepts)))
    }
}

extension TaskState {
    var excludedVersions: BugPause.Versions { record.excludedVersions(after: cancellation) }

    func pauses(on report: FailureReport) -> Bool {
        // Only an execution can be resumed, and it does not wait for a step that it no longer needs.
        guard canPause, !isDraining else { return false }
        // A mismatch runs no cleanup, so a caller must not be able to handle it as a failure.
        return report.pause || report.error?.code == .mismatch
    }
}

extension JournalEntry {
    /// Makes the next replay tolerate mismatches.
    static var acceptance: Self { JournalEntry("accept", .accept, .completed) }
}
