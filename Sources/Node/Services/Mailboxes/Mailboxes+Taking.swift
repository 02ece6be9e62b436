import CRDT
import Deciding
import Engine
import Gossip
import JSON

/// A client that waits for messages.
struct PendingReceive: Sendable {
    enum Client: Hashable, Sendable {
        case request(RequestID)
        /// `take` on `/ws`, with its `ref` as JSON if it had one.
        case session(SessionID, ref: [UInt8]?)
    }

    let client: Client
    let wanted: WantedMessages
}

/// Clients that wait because another node is the coordinator of the mailbox. The answer names the messages that are
/// reserved for the client; this node may have to read some of them still.
typealias PendingReceives = PendingQuestions<PendingReceive, [EntryName]>

/// Taking from a mailbox, at any node.
///
/// The mailbox's coordinator reserves messages for a client; the client's node notes in the mailbox's document that
/// they are taken, and answers. So the node that answers has the taking in its log before the client has the messages,
/// and messages that are reserved for a client or a node that is gone wait again. As long as all nodes agree on the
/// coordinator, nobody gets a message twice; a partition may have two coordinators, and both may give it out.
extension Mailboxes {
    /// What the coordinator finds in a mailbox for a client.
    private struct Selection {
        /// Everything that waits, copies included.
        let waiting: [Mailbox.Entry]
        let chosen: [Mailbox.Entry]
        /// More than the mailbox may hold.
        let excess: [Mailbox.Entry]
    }

    // MARK: - Asking

    /// Gives a client messages: now if this node is the coordinator and not stale, else once that has reserved some.
    mutating func take(
        _ wanted: WantedMessages, for client: PendingReceive.Client, by reader: Caller, _ engine: inout Engine,
        _ reaction: inout Reaction
    ) throws(NodeError) {
        try engine.checkWritable()
        try open(wanted.agent, &engine, &reaction)
        guard index.mailbox(of: wanted.agent, engine) != nil else {
            throw NodeError(
                status: 507,
                message: "too many agents are known here; take at another node, or after a restart of this one")
        }
        guard coordinator(of: wanted.agent, engine) != engine.replica || engine.isStale else {
            let found = select(wanted, engine, now: reaction.now)
            let messages = Self.json(of: found.chosen, for: reader, engine)
            settle(wanted.agent, found.waiting, taken: found.chosen, dropped: found.excess, &engine, &reaction)
            return give(messages, to: client, &engine, &reaction)
        }
        guard receives.hasRoom else {
            throw NodeError(
                status: 503,
                message: "\(receives.count) clients wait for messages here already; retry later or at another node")
        }
        counters.asked += 1
        let question = receives.add(
            PendingReceive(client: client, wanted: wanted), now: reaction.now,
            deadline: reaction.now.advanced(milliseconds: engine.settings.ackTimeoutMs),
            firstNumber: engine.dice.next())
        ask(question, &engine, &reaction)
    }

    /// Asks the coordinator, or reserves messages here if this node has become it.
    private mutating func ask(
        _ question: PendingReceives.Question, _ engine: inout Engine, _ reaction: inout Reaction
    ) {
        let wanted = question.content.wanted
        let coordinator = coordinator(of: wanted.agent, engine)
        receives.noteAsked(coordinator, engine.shownName(coordinator), question.number, now: reaction.now)
        // Tried again in a moment.
        guard engine.canDecide else { return }
        guard coordinator != engine.replica else {
            let found = select(wanted, engine, now: reaction.now)
            receives.note(found.chosen.map { engine.name(ofEntryAt: $0.position) }, to: question.number)
            return settle(wanted.agent, found.waiting, taken: [], dropped: found.excess, &engine, &reaction)
        }
        // The coordinator must know what this node knows of the mailbox, and what was written here.
        var read = VersionVector()
        read.advance(engine.cluster.log.me, to: engine.ownHead)
        for entry in index.waiting(for: wanted.agent, engine) {
            let name = engine.name(ofEntryAt: entry.position)
            read.advance(name.log, to: name.sequence)
        }
        // Retention may have dropped messages here that the coordinator still holds.
        var dropped = VersionVector()
        for slot in 0..<engine.cluster.log.slotCount where engine.cluster.log.floor(of: slot) > 1 {
            dropped.advance(engine.cluster.log.replica(in: slot), to: engine.cluster.log.floor(of: slot) - 1)
        }
        let frame = MailboxFrame.ask(question.number, wanted, read: read, dropped: dropped)
        engine.send(MailboxFrame.type, to: coordinator, &reaction) { frame.encode(into: &$0) }
    }

    /// Goes on with clients that wait: asks again, gives them what is reserved and has been read, and gives up.
    mutating func advanceReceives(_ engine: inout Engine, _ reaction: inout Reaction) {
        guard receives.needsWork(reaction.now) else { return }
        for question in receives.due(reaction.now) { ask(question, &engine, &reaction) }
        for question in receives.answered where engine.canDecide {
            guard let entries = question.answer, entries.allSatisfy({ engine.cluster.log.hasRead($0.log, $0.sequence) })
            else { continue }
            guard let reader = Self.reader(of: question.content.wanted, question.content.client, engine) else {
                continue
            }
            finish(question, entries, for: reader, &engine, &reaction)
        }
        for question in receives.late(reaction.now) {
            counters.timeouts += 1
            let agent = String(decoding: question.content.wanted.agent.prefix(64), as: UTF8.self)
            giveUp(
                question,
                "the mailbox of \(agent) is kept by \(question.askedName), which did not answer within "
                    + "\(engine.settings.ackTimeoutMs) ms; nothing was taken. Take again in a moment: if it is gone, "
                    + "another node follows it",
                &engine, &reaction)
        }
    }

    /// The current rights of a client that waits; nil if it has lost its access to the mailbox. Messages that were taken
    /// for such a client would be lost.
    private static func reader(
        of wanted: WantedMessages, _ client: PendingReceive.Client, _ engine: borrowing Engine
    ) -> Caller? {
        let caller: Caller
        switch client {
        case .request(let id): caller = engine.caller(of: id)
        case .session(let session, _): caller = engine.caller(of: session)
        }
        let agent = wanted.agent
        return caller.may(.act, .agent, agent.span.bytes) ? caller : nil
    }

    /// Takes what is reserved for a client.
    private mutating func finish(
        _ question: PendingReceives.Question, _ entries: [EntryName], for reader: Caller, _ engine: inout Engine,
        _ reaction: inout Reaction
    ) {
        let (agent, client) = (question.content.wanted.agent, question.content.client)
        let (waiting, reserved) = (index.waiting(for: agent, engine), Set(entries))
        // Messages that somebody else has taken meanwhile, or that the log has dropped, are not given out.
        let chosen = Self.inOrder(waiting, nil, engine).filter {
            reserved.contains(engine.name(ofEntryAt: $0.position))
        }
        guard entries.isEmpty || !chosen.isEmpty else {
            // After a partition, the coordinator did not know that they were taken. It is asked for others.
            release(question, &engine, &reaction)
            return receives.note(nil, to: question.number)
        }
        receives.remove(question.number)
        if chosen.isEmpty, case .request(let id) = client, let (_, due) = self.waiting[id], due > reaction.now,
            (try? waits.add(id, for: agent, until: due)) != nil
        {
            // Somebody else who waited was first.
            return
        }
        if case .request(let id) = client { self.waiting[id] = nil }
        let messages = Self.json(of: chosen, for: reader, engine)
        settle(agent, waiting, taken: chosen, dropped: [], &engine, &reaction)
        give(messages, to: client, &engine, &reaction)
        if case .request(let id) = client { engine.complete(id, isWritten: !chosen.isEmpty, &reaction) }
    }

    /// The messages for a client. They are copied before they are settled: that write may make the log drop its oldest
    /// entries.
    private static func json(of messages: [Mailbox.Entry], for reader: Caller, _ engine: borrowing Engine) -> [UInt8] {
        var json: [UInt8] = []
        append(messages.map(\.position), for: reader, engine, into: &json)
        return json
    }

    private func give(
        _ messages: [UInt8], to client: PendingReceive.Client, _ engine: inout Engine, _ reaction: inout Reaction
    ) {
        switch client {
        case .request(let id): reaction.reply(id) { $0 += messages }
        case .session(let session, let ref):
            engine.send("taken", to: session, ref: ref, &reaction) { out in
                out.append(key: "data")
                out += messages
            }
        }
    }

    private mutating func giveUp(
        _ question: PendingReceives.Question, _ message: String, _ engine: inout Engine, _ reaction: inout Reaction
    ) {
        receives.remove(question.number)
        release(question, &engine, &reaction)
        switch question.content.client {
        case .request(let id): engine.refuseDeferred(id, NodeError(status: 503, message: message), &reaction)
        case .session(let session, let ref):
            engine.send("error", to: session, ref: ref, &reaction) { out in
                out.append(key: "message")
                out.append(json: message)
            }
        }
    }

    /// This node leaves or takes a new id: all clients that wait are told.
    mutating func giveUpAll(_ why: String, _ engine: inout Engine, _ reaction: inout Reaction) {
        for (id, _) in waits.takeAll() {
            let error = NodeError(status: 503, message: "\(why), and nothing was taken; take again at another node")
            engine.refuseDeferred(id, error, &reaction)
        }
        waiting = [:]
        for question in receives.all() {
            giveUp(question, "\(why), and nothing was taken; take again at another node", &engine, &reaction)
        }
    }

    /// Clients are gone: what is reserved for them waits again.
    mutating func abandon(
        _ engine: inout Engine, _ reaction: inout Reaction, where isGone: (PendingReceive.Client) -> Bool
    ) {
        for question in receives.all(where: { isGone($0.content.client) }) {
            receives.remove(question.number)
            release(question, &engine, &reaction)
        }
    }

    /// Tells the coordinator that nothing of what it has reserved was taken.
    private func release(
        _ question: PendingReceives.Question, _ engine: inout Engine, _ reaction: inout Reaction
    ) {
        guard let coordinator = question.asked, coordinator != engine.replica else { return }
        let frame = MailboxFrame.release(question.number, agent: question.content.wanted.agent)
        engine.send(MailboxFrame.type, to: coordinator, &reaction) { frame.encode(into: &$0) }
    }

    // MARK: - Waiting

    /// Whether anything waits that a client wants.
    mutating func hasMessages(_ wanted: WantedMessages, _ engine: borrowing Engine) -> Bool {
        !Self.inOrder(index.waiting(for: wanted.agent, engine), wanted.type, engine).isEmpty
    }

    /// Lets a client wait until a message comes.
    mutating func wait(
        for wanted: WantedMessages, ms: Int, _ call: Call, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        try engine.checkWritable()
        try open(wanted.agent, &engine, &reaction)
        let due = reaction.now.advanced(milliseconds: UInt64(ms))
        try waits.add(call.id, for: wanted.agent, until: due)
        waiting[call.id] = (wanted, due)
    }

    /// Gives messages that have come to clients that wait, and tells those whose time is up that there are none.
    /// Returns the agents whose clients were left for the next turn.
    mutating func answerWaits(
        for receivers: [[UInt8]], _ engine: inout Engine, _ reaction: inout Reaction
    ) -> [[UInt8]] {
        let slice = engine.meter.slice(steps: Meter.stepsPerUnit / 2)
        var left: [[UInt8]] = []
        let isForAll = receivers.contains(MailboxIndex.everybody)
        let agents = isForAll ? waits.subjects.sorted { $0.lexicographicallyPrecedes($1) } : receivers
        for agent in agents {
            for id in waits.requests(for: agent) {
                guard !engine.meter.isOver(slice) else {
                    left.append(agent)
                    break
                }
                guard let (wanted, _) = waiting[id], hasMessages(wanted, engine),
                    let reader = Self.reader(of: wanted, .request(id), engine)
                else { continue }
                endWait(id, &engine, &reaction) { (mailboxes, engine, reaction) throws(NodeError) in
                    try mailboxes.take(wanted, for: .request(id), by: reader, &engine, &reaction)
                }
            }
        }
        while let (id, _) = waits.nextLate(reaction.now, engine.meter) {
            endWait(id, &engine, &reaction) { _, _, reaction in reaction.reply(id, .array([])) }
        }
        return left
    }

    private mutating func endWait(
        _ id: RequestID, _ engine: inout Engine, _ reaction: inout Reaction,
        _ answer: (inout Mailboxes, inout Engine, inout Reaction) throws(NodeError) -> Void
    ) {
        waits.remove(id)
        let before = engine.ownHead
        do throws(NodeError) { try answer(&self, &engine, &reaction) } catch {
            waiting[id] = nil
            return engine.refuseDeferred(id, error, &reaction)
        }
        // Where another node decides, the answer comes later.
        guard case .reply(id, _, _)? = reaction.effects.last else { return }
        waiting[id] = nil
        engine.complete(id, isWritten: engine.ownHead > before, &reaction)
    }

    // MARK: - Frames

    mutating func receive(
        _ bytes: [UInt8], from peer: ReplicaID, _ engine: inout Engine, _ reaction: inout Reaction
    ) {
        let frame: MailboxFrame?
        do throws(DecodeError) { frame = try MailboxFrame(bytes.span.bytes) } catch {
            counters.badFrames += 1
            return reaction.log(.warning, "a bad mailbox frame of \(peer) (\(error)) is ignored")
        }
        let answer: MailboxFrame
        switch frame {
        case .ask(let number, let wanted, let read, let dropped):
            answer = reserve(wanted, for: peer, number, after: read, except: dropped, &engine, &reaction)
        case .reserved(let number, let agent, let entries):
            if let question = receives[number], question.content.wanted.agent == agent {
                if question.answer == nil { receives.note(entries, to: number) }
                return
            }
            guard !entries.isEmpty else { return }
            answer = .release(number, agent: agent)
        case .release(let number, let agent):
            return reservations.remove(of: agent) { $0.peer == peer && $0.number == number }
        // The coordinator is asked again in a moment.
        case .refuse, nil: return
        }
        engine.send(MailboxFrame.type, to: peer, &reaction) { answer.encode(into: &$0) }
    }

    /// Reserves messages for a client of a peer.
    private mutating func reserve(
        _ wanted: WantedMessages, for peer: ReplicaID, _ number: UInt64, after read: VersionVector,
        except dropped: VersionVector, _ engine: inout Engine, _ reaction: inout Reaction
    ) -> MailboxFrame {
        guard engine.canDecide, engine.cluster.log.hasRead(read), index.mailbox(of: wanted.agent, engine) != nil,
            coordinator(of: wanted.agent, engine) == engine.replica
        else { return .refuse(number) }
        var entries = reservations.entries(of: wanted.agent, for: peer, number) ?? []
        if entries.isEmpty {
            let found = select(wanted, except: dropped, engine, now: reaction.now)
            entries = found.chosen.map { engine.name(ofEntryAt: $0.position) }
            // This also tells all nodes who the coordinator is.
            settle(wanted.agent, found.waiting, taken: [], dropped: found.excess, &engine, &reaction)
        }
        if !entries.isEmpty {
            // Twice the time that a client waits.
            let until = reaction.now.advanced(milliseconds: engine.settings.ackTimeoutMs * 2)
            reservations.add(
                Reservations.Reservation(peer: peer, number: number, entries: entries, until: until),
                of: wanted.agent, now: reaction.now)
        }
        return .reserved(number, agent: wanted.agent, entries)
    }

    // MARK: - Deciding

    /// The node that decides who gets the messages of a mailbox.
    private mutating func coordinator(of agent: [UInt8], _ engine: borrowing Engine) -> ReplicaID {
        engine.coordinator(of: agent, preferred: index.mailbox(of: agent, engine)?.coordinator)
    }

    /// The messages that a client may take: of the newest that fit into it the highest priority first, then the oldest.
    static func inOrder(
        _ waiting: [Mailbox.Entry], _ type: MessageType?, _ engine: borrowing Engine
    ) -> [Mailbox.Entry] {
        waiting.filter { engine.index.isCanonical($0.position) }.suffix(engine.settings.mailboxSize)
            .filter { type == nil || $0.type == type }
            .sorted { $0.priority > $1.priority }
    }

    /// Selects messages that are not reserved for another client. The client's node has `dropped` the logs up to there.
    private mutating func select(
        _ wanted: WantedMessages, except dropped: VersionVector = VersionVector(), _ engine: borrowing Engine,
        now: Instant
    ) -> Selection {
        let waiting = index.waiting(for: wanted.agent, engine)
        reservations.remove(of: wanted.agent) { $0.until <= now || !engine.isPresent($0.peer) }
        let reserved = reservations.entries(of: wanted.agent)
        func isFree(_ entry: Mailbox.Entry) -> Bool {
            guard !reserved.isEmpty else { return true }
            // A copy with a lower stamp may have arrived since the message was reserved.
            let copies = entry.hasCopies ? engine.copies(of: entry.position) : []
            return !([entry.position] + copies).contains { reserved.contains(engine.name(ofEntryAt: $0)) }
        }
        let excess = waiting.filter { engine.index.isCanonical($0.position) }.dropLast(engine.settings.mailboxSize)
            .filter(isFree)
        var (chosen, bytes) = ([Mailbox.Entry](), 0)
        for entry in Self.inOrder(waiting, wanted.type, engine) where isFree(entry) {
            let name = engine.name(ofEntryAt: entry.position)
            guard name.sequence > dropped[name.log] else { continue }
            bytes += Int(engine.cluster.log.record(at: entry.position).length)
            guard chosen.count < wanted.most, chosen.isEmpty || bytes < Reaction.maximumListBytes else { break }
            chosen.append(entry)
        }
        return Selection(waiting: waiting, chosen: chosen, excess: excess)
    }

    /// Notes in a mailbox's document which messages are taken and which are dropped. `waiting` are all that waited.
    private mutating func settle(
        _ agent: [UInt8], _ waiting: [Mailbox.Entry], taken: [Mailbox.Entry], dropped: [Mailbox.Entry],
        _ engine: inout Engine, _ reaction: inout Reaction
    ) {
        let (name, me) = (DocumentKind.mailbox.name(agent), engine.replica.description)
        var changes: [DocumentMap.Change] = []
        if coordinator(of: agent, engine) == engine.replica,
            index.mailbox(of: agent, engine)?.coordinator != engine.replica
        {
            changes.append(Self.setCoordinator(engine.replica))
        }
        if !taken.isEmpty || !dropped.isEmpty {
            var gone = Set((taken + dropped).map(\.position))
            for entry in taken + dropped where entry.hasCopies { gone.formUnion(engine.copies(of: entry.position)) }
            let finished = Dictionary(grouping: gone.map { engine.name(ofEntryAt: $0) }, by: \.log)
            let open = Dictionary(
                grouping: waiting.filter { !gone.contains($0.position) }.map { engine.name(ofEntryAt: $0.position) },
                by: \.log)
            for (log, entries) in finished.sorted(by: { $0.key < $1.key }) {
                let sequences = entries.map(\.sequence)
                var settled = engine.receipt(for: log, in: name, prefix: Mailbox.settledPrefix)
                // From the opening up to there, everything is settled but for the messages that still wait. Another node may
                // have opened the mailbox earlier, and what came before this opening waits, too.
                let opened = engine.cluster.log.first(of: log, from: index.mailbox(of: agent, engine)?.opened ?? 0)
                let first = settled.through == 0 ? opened : min(opened, settled.through + 1)
                var known = Settled()
                let end = sequences.reduce(settled.through, max)
                for sequence in (open[log] ?? []).map(\.sequence).sorted() where sequence <= end {
                    known.tried(sequence, attempt: 0, from: first)
                }
                known.pass(end, from: first)
                // A message can lie before `first`: a merge moves the floor of a log past entries that are still held.
                for sequence in sequences { known.pass(sequence, from: sequence) }
                settled.merge(known)
                changes += engine.changes(storing: settled, for: log, in: name, prefix: Mailbox.settledPrefix)
            }
            changes += engine.expireReceipts(in: name, prefix: Mailbox.settledPrefix, &reaction).changes
        }
        if !dropped.isEmpty {
            let field = Mailbox.droppedPrefix + me
            let old = engine.documents.value(of: field, in: name).flatMap { value -> UInt64? in
                var cursor = ByteCursor(value.span.bytes)
                return try? cursor.varint(value.span.bytes)
            }
            changes.append(.set(field: field) { $0.append(varint: (old ?? 0) + UInt64(dropped.count)) })
        }
        counters.taken += taken.count
        counters.dropped += dropped.count
        if !changes.isEmpty { put(agent, changes, &engine, &reaction) }
    }

    /// Drops what is more than mailboxes may hold, where this node is the coordinator.
    mutating func dropExcess(_ engine: inout Engine, _ reaction: inout Reaction) {
        for agent in index.takeOverfull() where coordinator(of: agent, engine) == engine.replica {
            let found = select(WantedMessages(agent: agent, type: nil, most: 0), engine, now: reaction.now)
            if !found.excess.isEmpty {
                settle(agent, found.waiting, taken: [], dropped: found.excess, &engine, &reaction)
            }
        }
    }
}

extension DocumentMap.Change {
    /// Sets a field to the bytes that `write` appends.
    static func set(field: String, _ write: (inout [UInt8]) -> Void) -> DocumentMap.Change {
        var value: [UInt8] = []
        write(&value)
        return .set(field: field, value: value)
    }
}
