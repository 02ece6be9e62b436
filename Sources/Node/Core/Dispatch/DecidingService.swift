import CRDT
import Engine
import Gossip
import JSON

/// A command that one node decides, whichever node was asked.
package protocol ForwardableCommand: Sendable {
    /// The type of the frames in which such commands travel between nodes.
    static var frame: Frame.FrameType { get }
    /// What the command is about, for messages: `task t1`.
    var subject: String { get }
    /// Appends the command as it travels.
    func encode(into out: inout [UInt8])
    /// Reads a command; nil for one of a later version.
    init?(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError)
}

/// A service whose commands one node decides: the coordinator of the thing that the command is about.
///
/// The node that was asked passes a command to the coordinator, and answers its client once it has itself read what the
/// answer tells of. The coordinator must have read all that the asked node had read when the client came, so it knows
/// what the client knows. A command is sent again until it is answered; the coordinator recognises it by its number and
/// decides it once. If the coordinator dies with its answer, its successor decides again. So every such command may be
/// repeated.
///
/// The service must call `noticeCommands` in `notice` and `advanceCommands` in `advance`, include `commands.wake` in `wake`,
/// and be added to the sum in `Services.measure`.
package protocol DecidingService: Service {
    associatedtype Command: ForwardableCommand
    /// Commands that wait for other nodes, and decisions made for peers.
    var commands: ForwardedCommands<Command> { get set }
    /// The node that decides a command.
    func coordinator(of command: Command, _ engine: borrowing Engine) -> ReplicaID
    /// Whether a command is about something strict, so that its coordinator needs the `MajorityLease`.
    mutating func isStrict(_ command: Command, _ engine: borrowing Engine) -> Bool
    /// Decides a command at its coordinator.
    mutating func decide(
        _ command: Command, by caller: Caller, _ body: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) -> Decision
    /// The response to a command for which `decide` has returned `Decision.proposal`; nil while the proposal is open.
    mutating func response(
        to command: Command, by caller: Caller, _ body: RawSpan, _ engine: borrowing Engine
    ) throws(NodeError) -> JSONValue?
}

extension DecidingService {
    private typealias Question = PendingQuestions<
        ForwardedCommands<Command>.Forwarded, (decision: Decision, head: EntryName?)
    >
        .Question

    package func isStrict(_ command: Command, _ engine: borrowing Engine) -> Bool { false }

    package func response(
        to command: Command, by caller: Caller, _ body: RawSpan, _ engine: borrowing Engine
    ) -> JSONValue? { nil }

    private mutating func awaitsLease(_ command: Command, _ engine: inout Engine, _ now: Instant) -> Bool {
        isStrict(command, engine) && engine.awaitsLease(at: now)
    }

    // MARK: - Asking

    /// Decides a client's command here, or sends it to its coordinator. In the second case there is no reply yet:
    /// `Engine.complete` notes that, and `advanceCommands` replies later.
    package mutating func submit(
        _ command: Command, _ call: Call, _ body: RawSpan, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        try engine.checkWritable()
        // A strict command waits like a forwarded one, and so does any command while this coordinator is not ready.
        if coordinator(of: command, engine) == engine.replica, !engine.isStale, !isStrict(command, engine) {
            let decision = try decide(command, by: call.caller, body, &engine, &reaction)
            if let session = call.session { return engine.answer(session, refusal: nil, &reaction) }
            return decision.reply(to: call.id, &reaction)
        }
        // The coordinator cannot know whether the command adds data or ends something.
        try engine.checkRoom()
        guard commands.hasRoom(for: body.byteCount) else {
            commands.counters.refused += 1
            throw NodeError(
                status: 503,
                message:
                    "\(commands.questions.count) requests wait for other nodes to decide here already; retry later "
                    + "or at another node")
        }
        let forwarded = ForwardedCommands.Forwarded(
            call: call, command: command, body: body.withUnsafeBytes { Array($0) }, read: engine.cluster.log.vector)
        commands.counters.forwarded += 1
        let question = commands.questions.add(
            forwarded, bytes: forwarded.heldBytes, now: reaction.now,
            deadline: reaction.now.advanced(milliseconds: engine.settings.ackTimeoutMs), firstNumber: engine.dice.next()
        )
        ask(question, &engine, &reaction)
    }

    /// Asks the coordinator, or decides if this node has become it.
    private mutating func ask(_ question: Question, _ engine: inout Engine, _ reaction: inout Reaction) {
        let (number, forwarded) = (question.number, question.content)
        let node = coordinator(of: forwarded.command, engine)
        commands.questions.noteAsked(node, engine.shownName(node), number, now: reaction.now)
        guard node != engine.replica else {
            guard engine.canDecide, !awaitsLease(forwarded.command, &engine, reaction.now) else { return }
            let decision = decideNow(
                forwarded.command, by: forwarded.call.caller, forwarded.body, &engine, &reaction)
            commands.decidedAt = reaction.now
            return commands.questions.note((decision, engine.lastOwnEntry), to: number)
        }
        let frame = CommandFrame.ask(
            number, forwarded.command, forwarded.call.caller, body: forwarded.body, read: forwarded.read)
        engine.send(Command.frame, to: node, &reaction) { frame.encode(into: &$0) }
    }

    /// Decides a command outside of the request that brought it: a refusal is a decision, too.
    private mutating func decideNow(
        _ command: Command, by caller: Caller, _ body: [UInt8], _ engine: inout Engine, _ reaction: inout Reaction
    ) -> Decision {
        engine.beginRequest()
        defer { engine.endRequest(&reaction) }
        do throws(NodeError) {
            try engine.checkWritable()
            engine.meter.beginUnit()
            return try engine.acting(as: caller) { (engine) throws(NodeError) in
                try decide(command, by: caller, body.span.bytes, &engine, &reaction)
            }
        } catch {
            return Decision(error)
        }
    }

    // MARK: - Frames

    /// Follows what concerns commands: frames of peers, clients that are gone, a node that stops.
    package mutating func noticeCommands(
        _ occurrence: Occurrence, _ engine: inout Engine, _ reaction: inout Reaction
    ) {
        switch occurrence {
        // The client is gone. The coordinator may still carry out the command.
        case .abandoned(let id):
            for question in commands.questions.all(where: { $0.content.call.id == id }) {
                commands.questions.remove(question.number)
            }
        case .frame(Command.frame, let peer, let bytes): receive(bytes, from: peer, &engine, &reaction)
        case .stopping(let why):
            for question in commands.questions.all() {
                giveUp(question, &engine, &reaction) { node, subject in
                    "\(why) before \(node) had decided about \(subject), or may have; send the request again to "
                        + "another node"
                }
            }
            commands.decisions = RememberedDecisions()
        default: break
        }
    }

    private mutating func receive(
        _ bytes: [UInt8], from peer: ReplicaID, _ engine: inout Engine, _ reaction: inout Reaction
    ) {
        let frame: CommandFrame<Command>?
        do throws(DecodeError) { frame = try CommandFrame(bytes.span.bytes) } catch {
            commands.counters.badFrames += 1
            return engine.closeLink(to: peer, "a bad frame about a request (\(error))", &reaction)
        }
        switch frame {
        case .ask(let number, let command, let caller, let body, let read):
            let answer = answer(number, command, by: caller, body, of: peer, after: read, &engine, &reaction)
            engine.send(Command.frame, to: peer, &reaction) { answer.encode(into: &$0) }
        case .answer(let number, let decision, let head):
            // Only the node that was asked may answer, and only once.
            guard let question = commands.questions[number], question.asked == peer, question.answer == nil else {
                return
            }
            commands.questions.note((decision, head), to: number)
        // `advanceCommands` asks again after a pause, and looks up the coordinator again.
        case .notNow, nil: break
        }
    }

    /// Decides for a client of a peer, if this node is the coordinator. It never passes the command on.
    private mutating func answer(
        _ number: UInt64, _ command: Command, by caller: Caller, _ body: [UInt8], of peer: ReplicaID,
        after read: VersionVector, _ engine: inout Engine, _ reaction: inout Reaction
    ) -> CommandFrame<Command> {
        if let (decision, head) = commands.decisions.decision(for: number, of: peer) {
            return .answer(number, decision, head: head)
        }
        guard engine.canServe, !engine.isStale, engine.cluster.log.hasRead(read),
            coordinator(of: command, engine) == engine.replica, !awaitsLease(command, &engine, reaction.now)
        else {
            commands.counters.turnedAway += 1
            return .notNow(number)
        }
        let decision = decideNow(command, by: caller, body, &engine, &reaction)
        commands.counters.decided += 1
        let head = engine.lastOwnEntry
        commands.decisions.add(
            decision, head: head, for: number, of: peer, now: reaction.now,
            until: reaction.now.advanced(milliseconds: engine.settings.ackTimeoutMs * 2))
        return .answer(number, decision, head: head)
    }

    // MARK: - Answering

    /// While an answer waits for an entry of the coordinator, every event must wake this service: it may be that entry.
    package var followedEvents: EventKinds { commands.questions.hasAnswers ? [.semp, .bus, .message, .chat] : [] }

    /// Goes on with commands that wait: asks again, answers those that were decided and have been read here, and gives
    /// up.
    package mutating func advanceCommands(_ engine: inout Engine, _ reaction: inout Reaction) {
        defer { commands.decidedAt = nil }
        guard commands.questions.needsWork(reaction.now) else { return }
        for question in commands.questions.due(reaction.now) { ask(question, &engine, &reaction) }
        for question in commands.questions.answered {
            guard var (decision, head) = question.answer else { continue }
            let hasRead = head.map { engine.cluster.log.hasRead($0.log, $0.sequence) } ?? true
            if decision.isProposal {
                guard hasRead, let final = outcome(of: question.content, stamp: decision.stamp, engine) else {
                    continue
                }
                (decision, head) = (final, nil)
            }
            // The decision stands even if this node has not read it in time. The answer's `Hypha-Clock` names the entry.
            guard hasRead || question.deadline <= reaction.now else { continue }
            commands.questions.remove(question.number)
            let id = question.content.call.id
            if let session = question.content.call.session {
                engine.answer(session, refusal: decision.refusal, &reaction)
                continue
            }
            decision.reply(to: id, &reaction)
            if decision.status < 300 {
                engine.complete(id, at: head.map { ($0.log, $0.sequence) }, &reaction)
            } else {
                engine.counters.refused += 1
                engine.completeRefusal(id, &reaction)
            }
        }
        let timeoutMs = engine.settings.ackTimeoutMs
        for question in commands.questions.late(reaction.now) {
            commands.counters.timeouts += 1
            giveUp(question, &engine, &reaction) { node, subject in
                question.answer != nil
                    ? "no majority has stored the strict decision of \(node) about \(subject) within \(timeoutMs) ms; "
                        + "it may still take effect. Send the request again to a node of the larger side"
                    : "\(node) decides about \(subject) and did not answer within \(timeoutMs) ms; it may have decided "
                        + "all the same. Send the request again in a moment: if that node is gone, another follows it"
            }
        }
    }

    private mutating func outcome(
        of request: ForwardedCommands<Command>.Forwarded, stamp: HybridTimestamp?, _ engine: borrowing Engine
    ) -> Decision? {
        do throws(NodeError) {
            let body = request.body
            return try response(to: request.command, by: request.call.caller, body.span.bytes, engine).map {
                Decision($0, stamp: stamp)
            }
        } catch {
            return Decision(error)
        }
    }

    private mutating func giveUp(
        _ question: Question, _ engine: inout Engine, _ reaction: inout Reaction,
        because message: (_ node: String, _ subject: String) -> String
    ) {
        commands.questions.remove(question.number)
        let call = question.content.call
        let refusal = message(question.askedName, question.content.command.subject)
        if let session = call.session { return engine.answer(session, refusal: refusal, &reaction) }
        engine.refuseDeferred(call.id, NodeError(status: 503, message: refusal), &reaction)
    }
}

extension Engine {
    /// The last entry of this node's current log; nil if it has written none. After a restart, the id of that log is not
    /// the id of the node.
    fileprivate var lastOwnEntry: EntryName? { ownHead == 0 ? nil : EntryName(log: cluster.log.me, sequence: ownHead) }
}

extension Decision {
    /// Answers the client.
    package func reply(to id: RequestID, _ reaction: inout Reaction) {
        reaction.reply(id, Reply(status: status, stamp: stamp, tag: isTag ? stamp : nil)) { $0 += body }
    }
}
