import Access
import CRDT
import Engine
import JSON
import ServiceKit

/// A request to continue a failed execution.
///
/// Each retry begins a new *round*. Endings, timeouts and decisions are written with the round that their node knew, and
/// those of earlier rounds stop counting. Results and bases stay, so tasks and children keep their ids. The coordinator
/// then begins the unfinished parts again: it retries their children, and `Tasks` reopens their tasks (`Offer.round`).
///
/// Any node can accept a retry. Concurrent ones begin the same round, so they count once.
struct ExecutionRetry: JSONRecord {
    /// By `<round>/<log>`.
    static let stored = Table(.execution, "retry", jsonType)

    var round = 0
    /// The steps that continue. A step whose failure was handled is not among them.
    var steps: [String] = []
    /// In milliseconds since the Unix epoch.
    var atMs: UInt64 = 0
    var incarnation: WorkIncarnation?
    /// They apply to this round and all later ones.
    var replacements: [DefinerReplacement]?
    var forced: ForcedRetry?

    static let fields: [JSONField<Self>] = [
        .required("round", \.round, .revision), .field("steps", \.steps, .list(of: .text)),
        .field("at", \.atMs, .moment),
        .ifSet("incarnation", \.incarnation, .record), .ifSet("replacements", \.replacements, .list(of: .record)),
        .ifSet("forced", \.forced, .record),
    ]
}

/// The retries of one execution, merged.
struct Rounds: Sendable {
    /// 0 before the first retry.
    private(set) var current = 0
    /// The time of the latest retry, in milliseconds since the Unix epoch.
    private(set) var retriedMs: UInt64?
    /// The latest round that has continued each step.
    private(set) var byStep: [String: Int] = [:]
    /// Those of all retries, the earliest first.
    private(set) var replacements: [DefinerReplacement] = []
    /// The latest one.
    private(set) var forced: ForcedRetry?

    init(in fields: [DocumentMap.Field], of incarnation: WorkIncarnation?) throws(NodeError) {
        let retries = try ExecutionRetry.stored.entries(in: fields).sorted { $0.field.stamp < $1.field.stamp }
        for retry in retries.map(\.value) where retry.incarnation == incarnation {
            replacements += retry.replacements ?? []
            forced = retry.forced ?? forced
            (current, retriedMs) = (max(current, retry.round), max(retriedMs ?? 0, retry.atMs))
            for step in retry.steps { byStep[step] = max(byStep[step] ?? 0, retry.round) }
        }
    }
}

extension Execution {
    /// When its `timeout_ms` ends. A retry starts that time again.
    var expiresMs: UInt64? { terms.timeoutMs.map { (rounds.retriedMs ?? createdMs) + $0 } }

    /// The first round whose failures of a part count.
    func round(ofPart name: String) -> Int {
        guard rounds.current > 0, let (at, isUndo, _) = parse(name) else { return 0 }
        return isUndo ? rounds.current : rounds.byStep[workflow.steps[at].id] ?? 0
    }

    /// The decisions about a part, without those that a retry has replaced.
    func currentDecisions(_ part: String) -> [PartDecision]? {
        guard case let round = round(ofPart: part), round > 0 else { return decisions[part] }
        let current = decisions[part]?.filter { $0.round >= round }
        return current?.isEmpty == true && result(part) != nil ? decisions[part] : current
    }

    /// Whether a result is an approval that was not given, and that a retry requests again.
    func isOutdated(_ result: PartResult, of part: String) -> Bool {
        guard result.round < round(ofPart: part), let (at, _, _) = parse(part) else { return false }
        return workflow.steps[at].isApproval && result.value["approved"] != .bool(true)
    }

    /// Whether a retry has yet to reach the child of a step.
    func awaitsRetry(of link: ExecutionIndex.ParentLink) -> Bool {
        link.call == nil && round(ofPart: link.part) > 0 && decision(link.part) == nil
    }

    /// The steps that have failed it, and those that it has interrupted. A pause keeps its end.
    var stepsToRetry: [Int] {
        steps.indices.filter { at in
            if steps[at].status == .failed { return workflow.steps[at].onFailure == .fail }
            if case .pause = workflow.steps[at].work { return false }
            return steps[at].hasBegun && !steps[at].isOver
        }
    }

    var partsToRetry: [Part] { stepsToRetry.flatMap(parts(ofStep:)).filter { result($0.name) == nil } }

    /// The children and calls that a retry would continue.
    var childrenToRetry: [Name] {
        partsToRetry.flatMap { part -> [Name] in
            guard work(part).isChild else { return task(part.name)?.childrenToRetry ?? [] }
            // Any other failure was a refusal to start the child.
            guard let decision = decision(part.name), decision.state != .failed || decision.childEnding != nil else {
                return []
            }
            return [Executions.child(for: part, self)]
        }
    }

    /// Why its recorded outcomes may no longer be true; nil if nothing was undone.
    var undoneWork: String? { begunUndo ?? begunCleanup }

    var begunUndo: String? { begunParts.filter(isBegunUndo).min().map { "has run the step \($0)" } }

    var begunCleanup: String? {
        partsToRetry.first { task($0.name).map(hasCleanedUp) == true }.map { "has run cleanup in step \($0.name)" }
    }

    /// Whether a task has run cleanup since the latest forced retry, which may not have reached it yet.
    func hasCleanedUp(_ task: TaskRecord) -> Bool { task.round >= rounds.forced?.round ?? 0 && task.hasCleanedUp }

    /// A request to force the retry of this execution or an ancestor, if it was made after this execution's end.
    func covered(by forced: ForcedRetry?) -> ForcedRetry? {
        guard var forced, let end, end.stamp < forced.stamp else { return nil }
        forced.round = rounds.current + 1
        return forced
    }
}

extension RetryOrder {
    /// The retry of a parent, which has reached a child.
    init(reaching child: Execution, forced: ForcedRetry?) {
        self.forced = forced
        advice = child.terms.isForPostedTask ? Self.adviceForTask : "fork the execution that was retried"
    }
}

/// Replaces the credential of an author with the one that the same subject has now: in a retry always, and in a fork if
/// the access of a definer was revoked.
struct DefinerReplacement: JSONRecord {
    var revoked = Author()
    var current = Author()

    static let fields: [JSONField<Self>] = [
        .required("revoked", \.revoked, .record), .required("current", \.current, .record),
    ]
}
