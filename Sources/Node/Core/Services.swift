import API
import Access
import Accounts
import Agents
import Batch
import CRDT
import Chats
import Console
import Context
import Deciding
import Engine
import Events
import Gossip
import Graph
import JSON
import Mailboxes
import Quarantine
import Queues
import Replies
import SoormaEvents
import SoormaIdentity
import SoormaMemory
import SoormaRegistry
import SoormaTracker
import Spending
import Subjects
import Tasks
import Votes
import Workflows

/// What a client can ask of a node, by the service that answers. A body, where there is one, is passed as bytes beside it.
/// Indirect, so that handing a request on copies one pointer.
package indirect enum AnyRequest: Sendable {
    case status(StatusRequest)
    case access(AccessRequest)
    case quarantine(QuarantineRequest)
    case events(EventsRequest)
    case replies(RepliesRequest)
    case console(ConsoleRequest)
    case queues(QueuesRequest)
    case mailboxes(MailboxesRequest)
    case graph(GraphRequest)
    case context(ContextRequest)
    case batch(BatchRequest)
    case agents(AgentRequest)
    case attention(AttentionRequest)
    case chats(ChatRequest)
    case turns(TurnRequest)
    case tasks(TaskRequest)
    case accounts(AccountRequest)
    case votes(VoteRequest)
    case spending(SpendingRequest)
    case workflows(WorkflowRequest)
    case soormaEvents(SoormaEventsRequest)
    case soormaIdentity(SoormaIdentityRequest)
    case soormaRegistry(SoormaRegistryRequest)
    case soormaMemory(SoormaMemoryRequest)
    case soormaTracker(SoormaTrackerRequest)

    package var traits: RequestTraits {
        switch self {
        case .status(let request): request.traits
        case .access(let request): request.traits
        case .quarantine(let request): request.traits
        case .events(let request): request.traits
        case .replies(let request): request.traits
        case .console(let request): request.traits
        case .queues(let request): request.traits
        case .mailboxes(let request): request.traits
        case .graph(let request): request.traits
        case .context(let request): request.traits
        case .batch(let request): request.traits
        case .agents(let request): request.traits
        case .attention(let request): request.traits
        case .chats(let request): request.traits
        case .turns(let request): request.traits
        case .tasks(let request): request.traits
        case .accounts(let request): request.traits
        case .votes(let request): request.traits
        case .spending(let request): request.traits
        case .workflows(let request): request.traits
        case .soormaEvents(let request): request.traits
        case .soormaIdentity(let request): request.traits
        case .soormaRegistry(let request): request.traits
        case .soormaMemory(let request): request.traits
        case .soormaTracker(let request): request.traits
        }
    }

    /// What the caller needs grants for.
    var needs: [Need] {
        switch self {
        case .status(let request): request.needs
        case .access(let request): request.needs
        case .quarantine(let request): request.needs
        case .events(let request): request.needs
        case .replies(let request): request.needs
        case .console(let request): request.needs
        case .queues(let request): request.needs
        case .mailboxes(let request): request.needs
        case .graph(let request): request.needs
        case .context(let request): request.needs
        case .batch(let request): request.needs
        case .agents(let request): request.needs
        case .attention(let request): request.needs
        case .chats(let request): request.needs
        case .turns(let request): request.needs
        case .tasks(let request): request.needs
        case .accounts(let request): request.needs
        case .votes(let request): request.needs
        case .spending(let request): request.needs
        case .workflows(let request): request.needs
        case .soormaEvents(let request): request.needs
        case .soormaIdentity(let request): request.needs
        case .soormaRegistry(let request): request.needs
        case .soormaMemory(let request): request.needs
        case .soormaTracker(let request): request.needs
        }
    }

    /// It shows how the node is, and changes nothing.
    var isAboutNode: Bool { traits.kind == .status && needs.allSatisfy { $0.verb == .read } }

    /// Anybody may ask how the node is, as those do who watch over it.
    var isForEverybody: Bool { if case .status(.health) = self { true } else { false } }

    /// What proves the caller is meant for somebody else.
    package var isPassedOn: Bool { if case .workflows(.dashboard(.gateway)) = self { true } else { false } }
}

/// All services of a node. Only this file and `NodeCore+Routes.swift` name them. A new service gets a case in `AnyRequest`, a property, and a
/// line in each of `types`, `each` and `answer`.
package struct Services: Sendable {
    var access = Access()
    var quarantine = Quarantine()
    var queues: Queues
    var soormaEvents = SoormaEvents()
    var soormaIdentity = SoormaIdentity()
    var replies = Replies()
    var console = Console()
    var mailboxes = Mailboxes()
    var subjects = Subjects()
    var agents = Agents()
    var attention = Attention()
    var chats = Chats()
    var turns = Turns()
    var tasks = Tasks()
    var accounts = Accounts()
    var votes = Votes()
    var spending = Spending()
    var workflows = Workflows()
    var context = Contexts()
    var graph = Graph()
    var events = Events()
    var batch = Batch()
    var soormaRegistry = SoormaRegistry()
    var soormaMemory = SoormaMemory()
    var soormaTracker = SoormaTracker()

    /// When some service is due, and which kinds of events some service follows; nil if `schedule` has to find out again.
    private var due: (wake: Instant?, events: EventKinds)?
    private var postponed: Instant?

    init(me: ReplicaID) { queues = Queues(me: me, temporaryPrefix: SoormaEvents.groupPrefix) }

    private static let types: [any Service.Type] = [
        Access.self, Quarantine.self, Queues.self, SoormaEvents.self, Replies.self, Console.self, Mailboxes.self,
        Subjects.self,
        Agents.self,
        Attention.self,
        Chats.self, Turns.self,
        Tasks.self, Accounts.self, Votes.self, Spending.self, Workflows.self, Contexts.self, Graph.self, Events.self,
        Batch.self,
        SoormaRegistry.self,
        SoormaMemory.self,
        SoormaTracker.self, SoormaIdentity.self,
    ]

    /// What all services declare to the engine.
    static let declarations = types.reduce(into: Declarations()) { $0.add($1.declarations) }

    /// Visits every service, in the order in which they follow what happens.
    private mutating func each(
        _ visitor: inout some ServiceVisitor, _ engine: inout Engine, _ reaction: inout Reaction
    ) {
        visitor.visit(&access, &engine, &reaction)
        visitor.visit(&quarantine, &engine, &reaction)
        visitor.visit(&queues, &engine, &reaction)
        visitor.visit(&soormaEvents, &engine, &reaction)
        visitor.visit(&soormaIdentity, &engine, &reaction)
        visitor.visit(&replies, &engine, &reaction)
        visitor.visit(&console, &engine, &reaction)
        visitor.visit(&mailboxes, &engine, &reaction)
        visitor.visit(&subjects, &engine, &reaction)
        visitor.visit(&agents, &engine, &reaction)
        visitor.visit(&attention, &engine, &reaction)
        visitor.visit(&chats, &engine, &reaction)
        visitor.visit(&turns, &engine, &reaction)
        visitor.visit(&tasks, &engine, &reaction)
        visitor.visit(&accounts, &engine, &reaction)
        visitor.visit(&votes, &engine, &reaction)
        visitor.visit(&spending, &engine, &reaction)
        visitor.visit(&workflows, &engine, &reaction)
        visitor.visit(&context, &engine, &reaction)
        visitor.visit(&graph, &engine, &reaction)
        visitor.visit(&events, &engine, &reaction)
        visitor.visit(&batch, &engine, &reaction)
        visitor.visit(&soormaRegistry, &engine, &reaction)
        visitor.visit(&soormaMemory, &engine, &reaction)
        visitor.visit(&soormaTracker, &engine, &reaction)
    }

    // MARK: - Callers

    /// Verifies a claim, makes it the engine's caller, and checks that it may make a request.
    ///
    /// - Parameter bodyBytes: The size to count against the caller's limits; nil if the request was counted before.
    mutating func admit(
        _ claim: Claim, _ request: AnyRequest, bodyBytes: Int?, _ engine: inout Engine, _ reaction: borrowing Reaction
    ) throws(NodeError) {
        guard !request.isPassedOn else { return }
        try identify(claim, &engine, reaction)
        guard !engine.caller.isOperator || engine.cluster.hasKeys, !request.isForEverybody else { return }
        if let bodyBytes { try charge(bytes: bodyBytes, engine, reaction) }
        do throws(NodeError) { try engine.check(request.needs) } catch { throw denied(error, engine, reaction) }
    }

    /// The same for a client that connects.
    mutating func admit(_ claim: Claim, _ engine: inout Engine, _ reaction: borrowing Reaction) throws(NodeError) {
        try identify(claim, &engine, reaction)
        do throws(NodeError) { try engine.checkIsKnown() } catch { throw denied(error, engine, reaction) }
    }

    private mutating func identify(
        _ claim: Claim, _ engine: inout Engine, _ reaction: borrowing Reaction
    ) throws(NodeError) {
        do throws(NodeError) { engine.caller = try access.admit(claim, engine, reaction) } catch {
            if error.status != 503 { access.refusals.note(failed: claim, error, reaction.now) }
            due = nil
            throw error
        }
        // The caller may wait or stay connected beyond the expiry of its credential.
        if access.watchExpiry(of: engine.caller, engine, reaction) { due = nil }
    }

    /// Charges the work of a request to its caller, for whom the engine then stops working.
    mutating func endRequest(_ work: Meter.Mark, _ engine: inout Engine) {
        let steps = engine.meter.endRequest(work)
        if !engine.caller.isOperator { access.rates.charge(steps: steps, to: engine.caller.rights) }
        engine.caller = .nobody
    }

    /// Takes the input of clients of NATS, if they may do anything here.
    mutating func take(
        _ input: SubjectInput, _ bytes: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction
    ) {
        let work = engine.meter.beginRequest()
        defer {
            endRequest(work, &engine)
            due = nil
        }
        do throws(NodeError) {
            switch input {
            case .opened(_, _, let credential):
                try admit(Claim(nil, credential), &engine, reaction)
                try charge(bytes: 0, engine, reaction)
            case .commands(let session, let commands):
                guard let credential = subjects.caller(of: session)?.credential else { return }
                try admit(Claim(nil, credential), &engine, reaction)
                try charge(requests: commands.count, bytes: bytes.byteCount, engine, reaction)
            case .pass(let session, _):
                guard let credential = subjects.caller(of: session)?.credential else { return }
                try admit(Claim(nil, credential), &engine, reaction)
                try charge(bytes: 0, engine, reaction)
            // An adapter's response belongs to a request that was checked and charged.
            case .respond, .closed: break
            }
        } catch {
            return subjects.refuse(input.session, error, &reaction)
        }
        subjects.take(input, bytes, &engine, &reaction)
        for error in subjects.takeRefusals() { _ = denied(error, engine, reaction) }
    }

    /// Counts requests of the engine's caller, and refuses them beyond its limits.
    mutating func charge(
        requests: Int = 1, bytes: Int, _ engine: borrowing Engine, _ reaction: borrowing Reaction
    ) throws(NodeError) {
        guard !engine.caller.isOperator else { return }
        try access.rates.charge(requests: requests, bytes: bytes, to: engine.caller.rights, now: reaction.now)
        // For parsing the body.
        engine.meter.charge(bytes: 4 * bytes)
    }

    /// Notes an error for the audit if it denies the engine's caller something, and returns it.
    mutating func denied(_ error: NodeError, _ engine: borrowing Engine, _ reaction: borrowing Reaction) -> NodeError {
        guard error.status == 401 || error.status == 403 else { return error }
        access.refusals.note(denied: engine.caller, error, reaction.now)
        due = nil
        return error
    }

    /// Notes for the audit that the shell has refused a credential.
    mutating func noteFailedAuthentication(from host: String, _ reason: String, _ now: Instant) {
        access.refusals.note(failedFrom: host, reason, now)
        due = nil
    }

    /// Changes the trusted keys of one source.
    mutating func trust(
        _ signers: Set<String>, from source: SignerSource, _ engine: inout Engine, _ reaction: inout Reaction
    ) {
        access.trust(signers, from: source, &engine, reaction)
        due = nil
    }

    // MARK: - Requests

    /// Answers a request, or lets the service that it is for answer later.
    mutating func answer(
        _ request: AnyRequest, _ call: Call, _ body: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        // `Events` has no state, so answering it never changes when a service is due.
        if case .events(let request) = request, !request.isForGroup {
            // What no service follows need not be listed for them.
            engine.followed = due?.events ?? .all
            defer { engine.followed = .all }
            return try events.answer(request, call, body, &engine, &reaction)
        }
        due = nil
        switch request {
        case .status(let request):
            try answer(request, call.id, &engine, &reaction)
            if let (type, subject) = request.change {
                access.audit(type, call, [("name", .string(subject))], &engine, &reaction)
            }
        case .access(let request): try access.answer(request, call, body, &engine, &reaction)
        case .quarantine(let request): try quarantine.answer(request, call, body, &engine, &reaction)
        case .events(.stream(let wanted)): try queues.openStream(wanted, call, &engine, &reaction)
        case .events: return
        case .replies(let request): try replies.answer(request, call, body, &engine, &reaction)
        case .console(let request): try console.answer(request, call, body, &engine, &reaction)
        case .queues(let request): try queues.answer(request, call, body, &engine, &reaction)
        case .mailboxes(let request): try mailboxes.answer(request, call, body, &engine, &reaction)
        case .graph(let request): try graph.answer(request, call, body, &engine, &reaction)
        case .context(let request): try context.answer(request, call, body, &engine, &reaction)
        case .batch(let request): try batch.answer(request, call, body, &context, graph, &engine, &reaction)
        case .agents(let request):
            try agents.answer(request, call, body, &chats, tasks, &mailboxes, &engine, &reaction)
        case .attention(let request): try attention.answer(request, call, body, &chats, &engine, &reaction)
        case .chats(let request): try chats.answer(request, call, body, &engine, &reaction)
        case .turns(let request): try turns.answer(request, call, body, &engine, &reaction)
        // Parts of executions are tasks, too.
        case .tasks(.complete(let task)):
            try workflows.answer(.report(task, .complete), call, body, &tasks, &spending, &engine, &reaction)
        case .tasks(.fail(let task)):
            try workflows.answer(.report(task, .fail), call, body, &tasks, &spending, &engine, &reaction)
        case .tasks(let request): try tasks.answer(request, call, body, &engine, &reaction)
        case .accounts(let request): try accounts.answer(request, call, body, &engine, &reaction)
        case .votes(let request): try votes.answer(request, call, body, &engine, &reaction)
        case .spending(let request): try spending.answer(request, call, body, &engine, &reaction)
        case .workflows(let request):
            try workflows.answer(request, call, body, &tasks, &spending, &engine, &reaction)
        case .soormaEvents(let request): try soormaEvents.answer(request, call, body, &queues, &engine, &reaction)
        case .soormaIdentity(let request):
            try soormaIdentity.answer(request, call, body, &access, &engine, &reaction)
        case .soormaRegistry(let request):
            try soormaRegistry.answer(request, call, body, &agents, &chats, &engine, &reaction)
        case .soormaMemory(let request):
            if let id = request.lookup { soormaEvents.noteLookup(id) }
            try soormaMemory.answer(request, call, body, &engine, &reaction)
        case .soormaTracker(let request):
            try soormaTracker.answer(request, call, body, &soormaMemory, &engine, &reaction)
        }
    }

    /// The round of the backlog that a request's list may not show yet (`DocumentsToCheck.backlog`); nil if there is none.
    func backlog(for request: AnyRequest) -> Int? {
        switch request {
        case .tasks: tasks.backlog
        case .workflows: workflows.backlog
        case .votes: votes.backlog
        default: nil
        }
    }

    /// Answers a command on `/ws`; false if nobody knows it.
    mutating func perform(
        _ command: String, of session: SessionID, _ message: SessionMessage, _ bytes: RawSpan, _ engine: inout Engine,
        _ reaction: inout Reaction
    ) throws(NodeError) -> Bool {
        switch command {
        case "ack", "nack": try queues.perform(command, of: session, message, bytes, &engine, &reaction)
        case "subscribe" where message.has("group", bytes), "unsubscribe" where message.has("group", bytes):
            try queues.perform(command, of: session, message, bytes, &engine, &reaction)
        case "send", "take": try mailboxes.perform(command, of: session, message, bytes, &engine, &reaction)
        case "request": try replies.perform(command, of: session, message, bytes, &engine, &reaction)
        case "work", "complete", "fail", "checkpoint", "log", "output", "ask", "channels":
            try workflows.perform(command, of: session, message, bytes, &tasks, &engine, &reaction)
        case "embedded": try soormaMemory.perform(bytes, of: session, &engine, &reaction)
        default: return try engine.perform(command, of: session, message, bytes, &reaction)
        }
        due = nil
        return true
    }

    // MARK: - Following the log

    /// When some service is due; nil for never.
    var wake: Instant? { .earliest(due?.wake, postponed) }

    /// Lets `advance` wait for the next turn, because this one has done enough.
    mutating func postpone(from now: Instant) { postponed = now.advanced(milliseconds: 1) }

    /// Lets the services follow a change; false if none of them does. `advance` has to come after it.
    mutating func follow(_ change: Change, _ engine: inout Engine, _ reaction: inout Reaction) -> Bool {
        if case .event(let event) = change, let due, !due.events.contains(EventKinds(event.kind)) { return false }
        var following = Following(change: change)
        each(&following, &engine, &reaction)
        return true
    }

    /// Shows an event of a private kind to those who may see it.
    mutating func deliver(_ event: AppliedEvent, _ engine: inout Engine, _ reaction: inout Reaction) {
        var delivery = Delivery(event: event)
        each(&delivery, &engine, &reaction)
    }

    /// Lets the services follow what happened to clients and peers.
    mutating func notice(_ occurrence: Occurrence, _ engine: inout Engine, _ reaction: inout Reaction) {
        var notice = Notice(occurrence: occurrence)
        each(&notice, &engine, &reaction)
        due = nil
    }

    /// Lets the services do what is due.
    mutating func advance(_ engine: inout Engine, _ reaction: inout Reaction) {
        // First, so that no service delivers anything to a client whose access has ended.
        checkConnections(&engine, &reaction)
        // Services have to learn first which requests and sessions were ended. `NodeCore.follow` calls this again.
        guard !engine.hasOccurrences else { return }
        postponed = nil
        soormaEvents.advance(&queues, &engine, &reaction)
        var advance = Advance()
        each(&advance, &engine, &reaction)
        workflows.handOut(&tasks, &engine, &reaction)
        due = nil
    }

    /// Checks all connections again if a credential may have ended or changed.
    mutating func checkConnections(_ engine: inout Engine, _ reaction: inout Reaction) {
        guard access.checkConnections(&engine, &reaction) else { return }
        due = nil
        defer { engine.caller = .nobody }
        for session in subjects.sessions {
            guard let caller = subjects.caller(of: session) else { continue }
            do throws(NodeError) {
                engine.caller = try access.identifyAgain(caller, engine, reaction)
                subjects.check(session, &engine, &reaction)
            } catch {
                subjects.refuse(session, error, &reaction)
            }
        }
    }

    /// Finds out when some service is due next, if that may have changed.
    mutating func schedule(_ engine: inout Engine, _ reaction: inout Reaction) {
        guard due == nil else { return }
        var plan = Plan()
        each(&plan, &engine, &reaction)
        due = (plan.wake, plan.events)
    }

    /// Writes the metrics of all services.
    mutating func measure(_ engine: inout Engine, _ reaction: inout Reaction, into out: inout MetricsWriter) {
        var measurement = Measurement(out: out)
        each(&measurement, &engine, &reaction)
        out = measurement.out
        (tasks.commands.metrics + turns.commands.metrics + context.commands.metrics).measure(into: &out)
    }
}

// MARK: - Visitors

/// Does one thing with each service, whatever its type.
private protocol ServiceVisitor {
    mutating func visit(_ service: inout some Service, _ engine: inout Engine, _ reaction: inout Reaction)
}

private struct Following: ServiceVisitor {
    let change: Change

    func visit(_ service: inout some Service, _ engine: inout Engine, _ reaction: inout Reaction) {
        if case .event(let event) = change, !service.followedEvents.contains(EventKinds(event.kind)) { return }
        service.apply(change, engine)
    }
}

private struct Delivery: ServiceVisitor {
    let event: AppliedEvent

    func visit(_ service: inout some Service, _ engine: inout Engine, _ reaction: inout Reaction) {
        service.deliver(event, &engine, &reaction)
    }
}

private struct Notice: ServiceVisitor {
    let occurrence: Occurrence

    func visit(_ service: inout some Service, _ engine: inout Engine, _ reaction: inout Reaction) {
        service.notice(occurrence, &engine, &reaction)
    }
}

private struct Advance: ServiceVisitor {
    func visit(_ service: inout some Service, _ engine: inout Engine, _ reaction: inout Reaction) {
        engine.meter.beginUnit()
        service.advance(&engine, &reaction)
    }
}

private struct Plan: ServiceVisitor {
    var wake: Instant?
    var events: EventKinds = []

    mutating func visit(_ service: inout some Service, _ engine: inout Engine, _ reaction: inout Reaction) {
        wake = .earliest(wake, service.wake)
        events.formUnion(service.followedEvents)
    }
}

private struct Measurement: ServiceVisitor {
    var out: MetricsWriter

    mutating func visit(_ service: inout some Service, _ engine: inout Engine, _ reaction: inout Reaction) {
        service.measure(into: &out)
    }
}
