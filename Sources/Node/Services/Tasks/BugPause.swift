import CRDT
import Engine
import JSON
import Kit

/// A bug that has stopped the function of a step (docs/reference/journal.md).
///
/// The task stays open, but not for the versions that have met a bug at this point of its journal. So it continues as
/// soon as other code is connected, and no version tries twice. The pause ends when a worker gets further, suspends the
/// task or fails it, and with a `Resumption`.
package struct BugPause: Equatable, JSONRecord {
    /// The versions that may not take a task.
    struct Versions: Hashable, Sendable {
        /// After this many, all versions are excluded. Forgetting one could let the workers take turns forever.
        static let maximumCount = 64

        /// Nil stands for the workers without a version.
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
    package private(set) var failure = WorkFailure()
    private(set) var versions = Versions()
    /// The point in the journal. The head would not do, because each try appends an `attempt` entry.
    private var restarts = 0, operationCount = 0

    package static let fields: [JSONField<Self>] = [
        .required("token", \.token, .record), .required("failure", \.failure, .record),
        .field("versions", \.versions.names, .list(of: .optional(.text))), .field("restarts", \.restarts, .count),
        .field("operations", \.operationCount, .count),
    ]

    package init() {}

    init(_ failure: WorkFailure, under claim: TaskClaim, in record: TaskRecord) {
        (token, self.failure) = (record.standingPause?.token ?? claim.firstToken, failure)
        (restarts, operationCount) = (record.line.restarts, record.line.operations.count)
        versions = record.standingPause?.versions ?? Versions()
        if !versions.contains(claim.version) { versions.names.append(claim.version) }
    }

    fileprivate func isOvertaken(by line: JournalLine) -> Bool {
        (line.restarts, line.operations.count) > (restarts, operationCount)
    }
}

extension TaskRecord {
    package var hasPaused: Bool { latestPause != nil }

    /// The latest pause, unless a worker has got further. It also stands while another version tries.
    package var standingPause: BugPause? { latestPause.flatMap { $0.isOvertaken(by: line) ? nil : $0 } }

    var pendingResumption: BugPause.Resumption? { resumption.flatMap { $0.token == standingPause?.token ? $0 : nil } }

    /// Set while the task waits for other code or for a client.
    package var pause: BugPause? {
        guard let standingPause, result == nil, decision?.state == .open, pendingResumption == nil else { return nil }
        return standingPause
    }
}

extension TaskState {
    /// A cancellation lets any version try to clean up, so that the task ends without a deployment.
    var excludedVersions: BugPause.Versions {
        record.standingPause.flatMap { cancellation == nil ? $0.versions : nil } ?? BugPause.Versions()
    }
}

extension TaskDecider {
    /// Like a suspension, a pause is not recorded as an attempt.
    mutating func pause(_ claimed: TaskClaim, _ reason: String, _ report: FailureReport, into effects: inout [Effect]) {
        let failure = ReportedFailure(report, about: state)?.error ?? WorkFailure(.bug, reason)
        write(pause: BugPause(failure, under: claimed, in: state.record), into: &effects)
        var claim = decision(.open)
        (claim.reason, claim.attempt) = (reason, claimed.attempt - 1)
        write(claim, isRecorded: false, into: &effects)
        publish(.paused, claimed, by: claimed.agent, reason: reason, into: &effects)
    }

    mutating func endPause(into effects: inout [Effect]) {
        if state.record.latestPause != nil { write(pause: nil, into: &effects) }
    }

    private mutating func write(pause: BugPause?, into effects: inout [Effect]) {
        state.record.latestPause = pause
        effects.append(.set(field: TaskField.pause.name, pause?.encoded() ?? JSONValue.null.encoded()))
    }
}

extension BugPause {
    /// The write that requests its end. With `accepts`, the next replay tolerates mismatches with the journal.
    package func resumption(at address: TaskAddress, accepts: Bool) -> DocumentMap.Change {
        address.prefixed(TaskField.resumption.set(Resumption(token: token, accepts: accepts)))
    }
}

extension Tasks {
    /// Runs at the coordinator while no agent holds the task, so that the entry cannot branch the journal.
    func carryOut(_ resumption: BugPause.Resumption, of state: TaskState, _ tx: inout Transaction) throws(NodeError) {
        try tx.atomically { tx in
            if resumption.accepts { try Self.append([JournalEntry("accept", .accept, .completed)], to: state, &tx) }
            try put(TaskField.pause.set(nil), in: state, isLimited: false, &tx)
        }
    }
}
