import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Spending

/// The differences between a posted task and a step of an execution. Use these instead of `offer`.
extension TaskState {
    // MARK: - Its place

    /// The key of the execution whose document holds it. Unlike `shownExecution`, it is a call's own id.
    var holdingExecution: Name? { offer?.owner }
    /// The execution, the workflow and the step under which a step is shown.
    var shownExecution: Name? { offer?.execution }
    var shownWorkflow: Name? { offer?.workflow }
    var shownStep: String? { offer?.step }
    /// The workflow under which its costs and log lines are kept.
    var listedWorkflow: Name? { offer?.listedWorkflow }
    /// Its position in a `for_each`.
    var position: Int { offer?.index ?? 0 }
    /// The caller at whose request it runs.
    var starter: Name { offer?.starter ?? poster }
    /// Whether no model call has been counted for its execution yet.
    var beginsUsage: Bool { offer?.isWithoutUsage ?? false }

    /// Whether it has its own document. It then reports its conflicts, holds its reward, and follows a restore by itself.
    var hasOwnDocument: Bool { offer == nil }

    // MARK: - Its workers

    /// Whether its agent has to be registered, and named in the terms if those name any. An execution chooses the agents
    /// of its steps by `Workers.Need`.
    var needsRegisteredAgent: Bool { offer == nil }
    /// Whether its outcome changes the reputation of its agent. A step counts only if it is rated.
    var earnsReputation: Bool { offer == nil }
    /// Whether the node sends it to the agent as a request event, so that no worker is needed.
    var isDispatched: Bool { offer?.isDispatched ?? false }
    /// Why it must fail without another attempt.
    var refusal: String? { offer?.refusal }
    /// Whether the grants of an execution's authors narrow its agents.
    var isRestrictedByAuthors: Bool { offer?.restrictions.isEmpty == false }
    /// Whether it runs under the concurrency key of its execution or of an ancestor.
    var inheritsKey: Bool { offer?.isKeyed ?? false }

    // MARK: - Its end

    /// Whether a bug can pause it. Only an execution can be resumed.
    var canPause: Bool { offer != nil }
    var acceptsResult: Bool { offer?.acceptsResult ?? true }
    var acceptsLateResult: Bool { offer?.acceptsLateResult ?? false }
    /// Set if its execution wants it only for its cleanup.
    var inheritedCancellation: Cancellation? { offer?.cancellation }
    /// When its execution was cancelled or has ended, in milliseconds since the Unix epoch.
    var inheritedEndMs: UInt64? { offer?.endedMs }
    /// The latest retry of its execution that has continued it, or 0; nil if it is retried by itself.
    var inheritedRound: Int? { offer?.round }
    var inheritedForce: ForcedRetry? { offer?.forcedRetry }

    // MARK: - Work that a merge has made void

    var lastVoidToken: FencingToken? { offer?.lastVoidToken }

    func isVoid(_ token: FencingToken, of agent: Name) -> Bool {
        offer?.voidAttempts.contains { $0.covers(agent, token) } ?? false
    }

    /// Whether a report about an attempt could also be about void work.
    func isAmbiguous(_ attempt: TaskAttempt) -> Bool { offer?.isAmbiguous(attempt) ?? false }

    /// The token for a new attempt: the given one, unless the agent has had it for void work.
    func unambiguous(_ token: FencingToken, for agent: Name) -> FencingToken {
        offer?.unambiguous(token, for: agent) ?? token
    }

    // MARK: - Values that both kinds have

    /// Its poster, or the starter and definers of its execution.
    var owners: [Name] { offer?.owners ?? [poster] }

    var starters: Starters { offer?.starters ?? record.starters ?? Starters(Payers([poster])) }

    /// The `not use model` grants of the callers who started it; nil if they are unknown.
    var modelDenials: [Grant]? { offer == nil ? record.modelDenials : offer?.modelDenials }

    var inbox: MessageInbox { offer?.inbox ?? MessageInbox(record.messages, at: address, step: nil) }

    /// Empty for a step, whose execution reports them.
    var unreportedLines: [AbandonedLine] { offer == nil ? record.abandonedLines(except: record.reported) : [] }

    var isExclusive: Bool { terms.strict || terms.concurrencyKey != nil || offer?.isKeyed == true }

    /// When a posted task has ended, in milliseconds since the Unix epoch. Nil for a step, which is kept with its
    /// execution.
    var endedMs: UInt64? { offer == nil && status.isFinal ? result?.atMs ?? highest?.atMs : nil }

    /// Whether deleted or void work has had its id.
    var sharesID: Bool { incarnation != nil || offer?.voidAttempts.isEmpty == false }

    /// The name against which grants are checked.
    var subject: Name { offer?.workflow ?? id }
}
