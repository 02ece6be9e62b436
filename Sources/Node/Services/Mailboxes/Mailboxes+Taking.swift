import CRDT
import Engine
import Gossip
import JSON
import Kit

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
        _ wanted: WantedMessages, for client: PendingReceive.Client, by reader: Caller, _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.cluster.checkWritable()
        try open(wanted.agent, &tx)
        guard index.mailbox(of: wanted.agent, tx) != nil else {
            throw NodeError(
                status: 507,
                message: "too many agents are known here; take at another node, or after a restart of this one")
        }
        guard coordinator(of: wanted.agent, tx) != tx.cluster.me || tx.cluster.isStale else {
            let found = select(wanted, tx, now: tx.now)
            let messages = Self.json(of: found.chosen, for: reader, tx)
            settle(wanted.agent, found.waiting, taken: found.chosen, dropped: found.excess, &tx)
            return give(messages, to: client, &tx)
        }
        guard receives.hasRoom else {
            throw NodeError(
                status: 503,
                message: "\(receives.count) clients wait for messages here already; retry later or at another node")
        }
        counters.asked += 1
        let question = receives.add(
            PendingReceive(client: client, wanted: wanted), now: tx.now,
            deadline: tx.now.advanced(milliseconds: tx.settings.ackTimeoutMs),
            firstNumber: tx.dice.next())
        ask(question, &tx)
    }

    /// Asks the coordinator, or reserves messages here if this node has become it.
    private mutating func ask(
        _ question: PendingReceives.Question, _ tx: inout Transaction
    ) {
        let wanted = question.content.wanted
        let coordinator = coordinator(of: wanted.agent, tx)
        receives.noteAsked(coordinator, tx.cluster.name(of: coordinator), question.number, now: tx.now)
        // Tried again in a moment.
        guard tx.cluster.canDecide else { return }
        guard coordinator != tx.cluster.me else {
            let found = select(wanted, tx, now: tx.now)
            receives.note(found.chosen.map { tx.events.name(ofEntryAt: $0.position) }, to: question.number)
            return settle(wanted.agent, found.waiting, taken: [], dropped: found.excess, &tx)
        }
        // The coordinator must know what this node knows of the mailbox, and what was written here.
        var read = VersionVector()
        read.advance(tx.cluster.myLog, to: tx.ownHead)
        for entry in index.waiting(for: wanted.agent, tx) {
            let name = tx.events.name(ofEntryAt: entry.position)
            read.advance(name.log, to: name.sequence)
        }
        // Retention may have dropped messages here that the coordinator still holds.
        var dropped = VersionVector()
        for slot in 0..<tx.cluster.log.slotCount where tx.cluster.log.floor(of: slot) > 1 {
            dropped.advance(tx.cluster.log.replica(in: slot), to: tx.cluster.log.floor(of: slot) - 1)
        }
        let frame = MailboxFrame.ask(question.number, wanted, read: read, dropped: dropped)
        tx.cluster.send(MailboxFrame.type, to: coordinator) { frame.encode(into: &$0) }
    }

    /// Goes on with clients that wait: asks again, gives them what is reserved and has been read, and gives up.
    mutating func advanceReceives(_ tx: inout Transaction) {
        guard receives.needsWork(tx.now) else { return }
        for question in receives.due(tx.now) { ask(question, &tx) }
        for question in receives.answered where tx.cluster.canDecide {
            guard let entries = question.answer, entries.allSatisfy({ tx.cluster.log.hasRead($0.log, $0.sequence) })
            else { continue }
            guard let reader = Self.reader(of: question.content.wanted, question.content.client, tx) else {
                continue
            }
            finish(question, entries, for: reader, &tx)
        }
        for question in receives.late(tx.now) {
            counters.timeouts += 1
            let agent = String(decoding: question.content.wanted.agent.prefix(64), as: UTF8.self)
            giveUp(
                question,
                "the mailbox of \(agent) is kept by \(question.askedName), which did not answer within "
                    + "\(tx.settings.ackTimeoutMs) ms; nothing was taken. Take again in a moment: if it is gone, "
                    + "another node follows it",
                &tx)
        }
    }

    /// The current rights of a client that waits; nil if it has lost its access to the mailbox. Messages that were taken
    /// for such a client would be lost.
    private static func reader(
        of wanted: WantedMessages, _ client: PendingReceive.Client, _ tx: borrowing Transaction
    ) -> Caller? {
        let caller: Caller
        switch client {
        case .request(let id): caller = tx.caller(of: id)
        case .session(let session, _): caller = tx.clients.caller(of: session)
        }
        let agent = wanted.agent
        return caller.may(.act, .agent, agent.span.bytes) ? caller : nil
    }

    /// Takes what is reserved for a client.
    private mutating func finish(
        _ question: PendingReceives.Question, _ entries: [EntryName], for reader: Caller, _ tx: inout Transaction
    ) {
        let (agent, client) = (question.content.wanted.agent, question.content.client)
        let (waiting, reserved) = (index.waiting(for: agent, tx), Set(entries))
        // Messages that somebody else has taken meanwhile, or that the log has dropped, are not given out.
        let chosen = Self.inOrder(waiting, nil, tx).filter {
            reserved.contains(tx.events.name(ofEntryAt: $0.position))
        }
        guard entries.isEmpty || !chosen.isEmpty else {
            // After a partition, the coordinator did not know that they were taken. It is asked for others.
            release(question, &tx)
            return receives.note(nil, to: question.number)
        }
        receives.remove(question.number)
        if chosen.isEmpty, case .request(let id) = client, let (_, due) = self.waiting[id], due > tx.now,
            (try? waits.add(id, for: agent, until: due)) != nil
        {
            // Somebody else who waited was first.
            return
        }
        if case .request(let id) = client { self.waiting[id] = nil }
        let messages = Self.json(of: chosen, for: reader, tx)
        settle(agent, waiting, taken: chosen, dropped: [], &tx)
        give(messages, to: client, &tx)
        if case .request(let id) = client { tx.complete(id, isWritten: !chosen.isEmpty) }
    }

    /// The messages for a client. They are copied before they are settled: that write may make the log drop its oldest
    /// entries.
    private static func json(of messages: [Mailbox.Entry], for reader: Caller, _ tx: borrowing Transaction) -> [UInt8] {
        var json: [UInt8] = []
        append(messages.map(\.position), for: reader, tx, into: &json)
        return json
    }

    private func give(
        _ messages: [UInt8], to client: PendingReceive.Client, _ tx: inout Transaction
    ) {
        switch client {
        case .request(let id): reaction.reply(id) { $0 += messages }
        case .session(let session, let ref):
            tx.clients.send("taken", to: session, ref: ref) { out in
                out.append(key: "data")
                out += messages
            }
        }
    }

    private mutating func giveUp(
        _ question: PendingReceives.Question, _ message: String, _ tx: inout Transaction
    ) {
        receives.remove(question.number)
        release(question, &tx)
        switch question.content.client {
        case .request(let id): tx.refuseDeferred(id, NodeError(status: 503, message: message))
        case .session(let session, let ref):
            tx.clients.send("error", to: session, ref: ref) { out in
                out.append(key: "message")
                out.append(json: message)
            }
        }
    }

    /// This node leaves or takes a new id: all clients that wait are told.
    mutating func giveUpAll(_ why: String, _ tx: inout Transaction) {
        for (id, _) in waits.takeAll() {
            let error = NodeError(status: 503, message: "\(why), and nothing was taken; take again at another node")
            tx.refuseDeferred(id, error)
        }
        waiting = [:]
        for question in receives.all() {
            giveUp(question, "\(why), and nothing was taken; take again at another node", &tx)
        }
    }

    /// Clients are gone: what is reserved for them waits again.
    mutating func abandon(
        _ tx: inout Transaction, where isGone: (PendingReceive.Client) -> Bool
    ) {
        for question in receives.all(where: { isGone($0.content.client) }) {
            receives.remove(question.number)
            release(question, &tx)
        }
    }

    /// Tells the coordinator that nothing of what it has reserved was taken.
    private func release(
        _ question: PendingReceives.Question, _ tx: inout Transaction
    ) {
        guard let coordinator = question.asked, coordinator != tx.cluster.me else { return }
        let frame = MailboxFrame.release(question.number, agent: question.content.wanted.agent)
        tx.cluster.send(MailboxFrame.type, to: coordinator) { frame.encode(into: &$0) }
    }

    // MARK: - Waiting

    /// Whether anything waits that a client wants.
    mutating func hasMessages(_ wanted: WantedMessages, _ tx: borrowing Transaction) -> Bool {
        !Self.inOrder(index.waiting(for: wanted.agent, tx), wanted.type, tx).isEmpty
    }

    /// Lets a client wait until a message comes.
    mutating func wait(
        for wanted: WantedMessages, ms: Int, _ call: Call, _ tx: inout Transaction
    ) throws(NodeError) {
        try tx.cluster.checkWritable()
        try open(wanted.agent, &tx)
        let due = tx.now.advanced(milliseconds: UInt64(ms))
        try waits.add(call.id, for: wanted.agent, until: due)
        waiting[call.id] = (wanted, due)
    }

    /// Gives messages that have come to clients that wait, and tells those whose time is up that there are none.
    /// Returns the agents whose clients were left for the next turn.
    mutating func answerWaits(
        for receivers: [[UInt8]], _ tx: inout Transaction
    ) -> [[UInt8]] {
        let slice = tx.meter.slice(steps: Meter.stepsPerUnit / 2)
        var left: [[UInt8]] = []
        let isForAll = receivers.contains(MailboxIndex.everybody)
        let agents = isForAll ? waits.subjects.sorted { $0.lexicographicallyPrecedes($1) } : receivers
        for agent in agents {
            for id in waits.requests(for: agent) {
                guard !tx.meter.isOver(slice) else {
                    left.append(agent)
                    break
                }
                guard let (wanted, _) = waiting[id], hasMessages(wanted, tx),
                    let reader = Self.reader(of: wanted, .request(id), tx)
                else { continue }
                endWait(id, &tx) { (mailboxes, tx) throws(NodeError) in
                    try mailboxes.take(wanted, for: .request(id), by: reader, &tx)
                }
            }
        }
        while let (id, _) = waits.nextLate(tx.now, tx.meter) {
            endWait(id, &tx) { _, _, reaction in reaction.reply(id, .array([])) }
        }
        return left
    }

    private mutating func endWait(
        _ id: RequestID, _ tx: inout Transaction,
        _ answer: (inout Mailboxes, inout Engine, inout Reaction) throws(NodeError) -> Void
    ) {
        waits.remove(id)
        let before = tx.ownHead
        do throws(NodeError) { try answer(&self, &tx) } catch {
            waiting[id] = nil
            return tx.refuseDeferred(id, error)
        }
        // Where another node decides, the answer comes later.
        guard case .reply(id, _, _)? = reaction.effects.last else { return }
        waiting[id] = nil
        tx.complete(id, isWritten: tx.ownHead > before)
    }

    // MARK: - Frames

    mutating func receive(
        _ bytes: [UInt8], from peer: ReplicaID, _ tx: inout Transaction
    ) {
        let frame: MailboxFrame?
        do throws(DecodeError) { frame = try MailboxFrame(bytes.span.bytes) } catch {
            counters.badFrames += 1
            return tx.log(.warning, "a bad mailbox frame of \(peer) (\(error)) is ignored")
        }
        let answer: MailboxFrame
        switch frame {
        case .ask(let number, let wanted, let read, let dropped):
            answer = reserve(wanted, for: peer, number, after: read, except: dropped, &tx)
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
        tx.cluster.send(MailboxFrame.type, to: peer) { answer.encode(into: &$0) }
    }

    /// Reserves messages for a client of a peer.
    private mutating func reserve(
        _ wanted: WantedMessages, for peer: ReplicaID, _ number: UInt64, after read: VersionVector,
        except dropped: VersionVector, _ tx: inout Transaction
    ) -> MailboxFrame {
        guard tx.cluster.canDecide, tx.cluster.log.hasRead(read), index.mailbox(of: wanted.agent, tx) != nil,
            coordinator(of: wanted.agent, tx) == tx.cluster.me
        else { return .refuse(number) }
        var entries = reservations.entries(of: wanted.agent, for: peer, number) ?? []
        if entries.isEmpty {
            let found = select(wanted, except: dropped, tx, now: tx.now)
            entries = found.chosen.map { tx.events.name(ofEntryAt: $0.position) }
            // This also tells all nodes who the coordinator is.
            settle(wanted.agent, found.waiting, taken: [], dropped: found.excess, &tx)
        }
        if !entries.isEmpty {
            // Twice the time that a client waits.
            let until = tx.now.advanced(milliseconds: tx.settings.ackTimeoutMs * 2)
            reservations.add(
                Reservations.Reservation(peer: peer, number: number, entries: entries, until: until),
                of: wanted.agent, now: tx.now)
        }
        return .reserved(number, agent: wanted.agent, entries)
    }

    // MARK: - Deciding

    /// The node that decides who gets the messages of a mailbox.
    private mutating func coordinator(of agent: [UInt8], _ tx: borrowing Transaction) -> ReplicaID {
        tx.cluster.coordinator(of: agent, preferred: index.mailbox(of: agent, tx)?.coordinator)
    }

    /// The messages that a client may take: of the newest that fit into it the highest priority first, then the oldest.
    static func inOrder(
        _ waiting: [Mailbox.Entry], _ type: MessageType?, _ tx: borrowing Transaction
    ) -> [Mailbox.Entry] {
        waiting.filter { tx.events.index.isCanonical($0.position) }.suffix(tx.settings.mailboxSize)
            .filter { type == nil || $0.type == type }
            .sorted { $0.priority > $1.priority }
    }

    /// Selects messages that are not reserved for another client. The client's node has `dropped` the logs up to there.
    private mutating func select(
        _ wanted: WantedMessages, except dropped: VersionVector = VersionVector(), _ tx: borrowing Transaction,
        now: Instant
    ) -> Selection {
        let waiting = index.waiting(for: wanted.agent, tx)
        reservations.remove(of: wanted.agent) { $0.until <= now || !tx.cluster.isPresent($0.peer) }
        let reserved = reservations.entries(of: wanted.agent)
        func isFree(_ entry: Mailbox.Entry) -> Bool {
            guard !reserved.isEmpty else { return true }
            // A copy with a lower stamp may have arrived since the message was reserved.
            let copies = entry.hasCopies ? tx.events.copies(of: entry.position) : []
            return !([entry.position] + copies).contains { reserved.contains(tx.events.name(ofEntryAt: $0)) }
        }
        let excess = waiting.filter { tx.events.index.isCanonical($0.position) }.dropLast(tx.settings.mailboxSize)
            .filter(isFree)
        var (chosen, bytes) = ([Mailbox.Entry](), 0)
        for entry in Self.inOrder(waiting, wanted.type, tx) where isFree(entry) {
            let name = tx.events.name(ofEntryAt: entry.position)
            guard name.sequence > dropped[name.log] else { continue }
            bytes += tx.events.byteCount(at: entry.position)
            guard chosen.count < wanted.most, chosen.isEmpty || bytes < Paging.maximumBytes else { break }
            chosen.append(entry)
        }
        return Selection(waiting: waiting, chosen: chosen, excess: excess)
    }

    /// Notes in a mailbox's document which messages are taken and which are dropped. `waiting` are all that waited.
    private mutating func settle(
        _ agent: [UInt8], _ waiting: [Mailbox.Entry], taken: [Mailbox.Entry], dropped: [Mailbox.Entry],
        _ tx: inout Transaction
    ) {
        let (name, me) = (DocumentKind.mailbox.name(agent), tx.cluster.me.description)
        var changes: [DocumentMap.Change] = []
        if coordinator(of: agent, tx) == tx.cluster.me,
            index.mailbox(of: agent, tx)?.coordinator != tx.cluster.me
        {
            changes.append(Self.setCoordinator(tx.cluster.me))
        }
        if !taken.isEmpty || !dropped.isEmpty {
            var gone = Set((taken + dropped).map(\.position))
            for entry in taken + dropped where entry.hasCopies { gone.formUnion(tx.events.copies(of: entry.position)) }
            let finished = Dictionary(grouping: gone.map { tx.events.name(ofEntryAt: $0) }, by: \.log)
            let open = Dictionary(
                grouping: waiting.filter { !gone.contains($0.position) }.map { tx.events.name(ofEntryAt: $0.position) },
                by: \.log)
            for (log, entries) in finished.sorted(by: { $0.key < $1.key }) {
                let sequences = entries.map(\.sequence)
                var settled = tx.receipt(for: log, in: name, prefix: Mailbox.settledPrefix)
                // From the opening up to there, everything is settled but for the messages that still wait. Another node may
                // have opened the mailbox earlier, and what came before this opening waits, too.
                let opened = tx.cluster.log.first(of: log, from: index.mailbox(of: agent, tx)?.opened ?? 0)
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
                changes += tx.changes(storing: settled, for: log, in: name, prefix: Mailbox.settledPrefix)
            }
            changes += tx.expireReceipts(in: name, prefix: Mailbox.settledPrefix).changes
        }
        if !dropped.isEmpty {
            let field = Mailbox.droppedPrefix + me
            let old = tx.documents.value(of: field, in: name).flatMap { value -> UInt64? in
                var cursor = ByteCursor(value.span.bytes)
                return try? cursor.varint(value.span.bytes)
            }
            changes.append(.set(field: field) { $0.append(varint: (old ?? 0) + UInt64(dropped.count)) })
        }
        counters.taken += taken.count
        counters.dropped += dropped.count
        if !changes.isEmpty { put(agent, changes, &tx) }
    }

    /// Drops what is more than mailboxes may hold, where this node is the coordinator.
    mutating func dropExcess(_ tx: inout Transaction) {
        for agent in index.takeOverfull() where coordinator(of: agent, tx) == tx.cluster.me {
            let found = select(WantedMessages(agent: agent, type: nil, most: 0), tx, now: tx.now)
            if !found.excess.isEmpty {
                settle(agent, found.waiting, taken: [], dropped: found.excess, &tx)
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
