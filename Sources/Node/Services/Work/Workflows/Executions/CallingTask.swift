import CRDT
import Engine
import JSON
import ServiceKit

/// The operation of a journal for which a child execution was started.
struct CallLink: Equatable, JSONRecord {
    var name: Name = ""
    /// See `JournalLine.restarts`.
    var restarts = 0
    var isDetached = false
    /// Whether the child has a concurrency key of its own.
    var hasKey = false
    /// Nil if the caller is a step.
    var postedTask: Name?

    static let fields: [JSONField<Self>] = [
        .required("name", \.name, .anyName), .field("restarts", \.restarts, .revision).omitting(json: "0"),
        .flag("detached", \.isDetached), .flag("key", \.hasKey), .ifSet("task", \.postedTask, .anyName),
    ]
}

enum CallerStage: Sendable {
    case running
    /// It was cancelled, and may still make shielded calls.
    case cleaningUp
    case completed
    /// It has ended without a result, or a merge has made it void.
    case stopped
}

/// A step or a posted task, as the children of its calls see it.
///
/// No request stops a child. Each node derives from the caller's journal whether the child is needed, and the child is
/// cancelled for as long as it is not (`Execution.isOrphan`). That covers crashes, retries and merges alike.
///
/// Do not store this value: the next commit would have to copy the line.
struct CallingTask {
    let line: JournalLine
    let stage: CallerStage
    let created: HybridTimestamp
    /// It differs for other work under the same id.
    let basis: Basis
    /// The `Author` who has cancelled the task itself with `force`.
    var forcedBy: JSONValue?

    func needs(_ child: Name, _ link: CallLink) -> Bool {
        guard let call = line.call(link.name, child: child) else {
            return (stage == .running || stage == .completed) && line.restartEntry?.survivors.contains(child) == true
        }
        // A merge may reopen a child on whose result the function has acted.
        guard call.status == .open || call.status == .completed else { return false }
        switch stage {
        case .running: return true
        case .cleaningUp: return call.isShielded
        case .completed: return call.isDetached
        // Cleanup may start work without waiting for it.
        case .stopped: return call.isDetached && call.isShielded
        }
    }

    /// Whether the outcome of a child has yet to be copied into the journal.
    func awaits(_ child: Name, _ link: CallLink) -> Bool {
        (stage == .running || stage == .cleaningUp) && line.call(link.name, child: child)?.status == .open
    }
}

extension CallingTask {
    init(posted state: TaskState) {
        let stage: CallerStage =
            switch state.status {
            case .completed: .completed
            case .failed, .expired, .cancelled: .stopped
            case .open, .claimed, .waiting: state.cancellation == nil ? .running : .cleaningUp
            }
        let basis = Basis.start.adding(incarnation: state.incarnation)
        self.init(line: state.record.line, stage: stage, created: state.created, basis: basis)
        forcedBy = state.record.failure?.forcedBy
    }

    init(part name: String, of execution: Execution) {
        self.init(
            line: execution.task(name)?.line ?? JournalLine(), stage: execution.stage(ofCaller: name),
            created: execution.created, basis: execution.basis(ofPart: name) ?? .start)
        forcedBy = execution.task(name)?.failure?.forcedBy
    }
}

extension Execution {
    fileprivate func stage(ofCaller name: String) -> CallerStage {
        guard let part = openParts[name] else { return result(name) == nil ? .stopped : .completed }
        if cancellation(of: part) != nil { return .cleaningUp }
        // A retry is about to reset its open calls. Their children continue when they begin again.
        if let record = task(name), record.round < round(ofPart: name) { return .stopped }
        // After another step has failed, this one may finish so that it can be undone.
        return part.isDraining && isCancelled ? .stopped : .running
    }

    /// The id that agents and logs show: for the call of a step, that of the calling execution.
    var shownID: Name { terms.call == nil ? id : parent?.execution ?? id }

    /// Whether the agents of all open parts have suspended them.
    var areAllPartsSuspended: Bool { !openParts.isEmpty && openParts.keys.allSatisfy { isSuspended($0) } }

    /// Whether a part's agent has suspended it with an open wait. That wait may be ready by now.
    func isSuspended(_ part: String) -> Bool { task(part)?.isSuspended ?? false }
}
