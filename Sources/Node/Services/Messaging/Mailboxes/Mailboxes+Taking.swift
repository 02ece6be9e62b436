import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The input of a request to take messages from a mailbox, over HTTP or on `/ws`.
protocol TakeInput: JSONRecord {
    associatedtype Output: JSONRepresentable

    var type: Name? { get }
    var most: Int { get }
    var waitMs: Int { get }
    /// Nil for a plain take, which removes the messages at once.
    var terms: LeaseTerms? { get }
    /// The mailbox's key. Called only on the node that received the request.
    func mailbox(_ tx: borrowing Transaction) throws(NodeError) -> Name
    static func output(_ messages: Mailboxes.Messages, from mailbox: Mailbox?) -> Output
}

/// A take without a lease.
protocol PlainTake: TakeInput where Output == Mailboxes.Messages {}

extension PlainTake {
    var terms: LeaseTerms? { nil }

    static func output(_ messages: Mailboxes.Messages, from mailbox: Mailbox?) -> Mailboxes.Messages { messages }
}

/// Taking messages from a mailbox, at any node.
///
/// A take has two steps. First, the mailbox's coordinator reserves messages for the client, for which it needs the majority's
/// lease. Then the client's node hands them over (`Mailboxes+Handing.swift`). The write is therefore in that node's log before
/// the client gets the messages, and messages that were reserved for a lost client or node become available again.
extension Mailboxes {
    /// The data that the client's node attaches to a take request when it forwards it to the coordinator.
    private struct Context: JSONRecord {
        var agent: Name = ""
        /// For each log, the last entry before those that the client's node still has. The coordinator may still hold
        /// such entries, but must not reserve them.
        var dropped: [EntryName] = []
        /// The id of the lease under which a plain take waits for a majority.
        var lease: String?

        static let fields: [JSONField<Self>] = [
            .required("agent", \.agent, .name), .required("dropped", \.dropped, entryNames),
            .ifSet("lease", \.lease, .text),
        ]

        /// The lease that a majority has to store before the client gets its messages; nil if none has to.
        func proposal(for input: some TakeInput, _ tx: borrowing Transaction) -> LeaseTerms? {
            guard Mailboxes.needsMajority(tx) else { return nil }
            return input.terms ?? lease.map { LeaseTerms(id: $0, durationMs: Int(tx.settings.ackTimeoutMs) * 2) }
        }

        /// Returns the context of the current request; nil if no coordinator was chosen for it.
        static func of(_ tx: borrowing Transaction) throws(NodeError) -> Context? {
            guard let json = tx.call.attachment as? JSONValue else { return nil }
            return try Context(json: json, .stored)
        }
    }

    /// Entries as sequence numbers by log: `{"<log>": [3, 4]}`.
    private static let entryNames = JSONType<[Name: [UInt64]]>.map(of: .list(of: .integer(1...1 << 62 - 1))).converting(
        read: { logs -> [EntryName] in
            try logs.flatMap { text, sequences in
                let log = try JSONType<ReplicaID>.replica.read(.name(text))
                return sequences.map { EntryName(log: log, sequence: $0) }
            }
        }, write: { Dictionary(grouping: $0) { Name($0.log.description) }.mapValues { $0.map(\.sequence) } })

    /// The messages that the coordinator selects for a client.
    struct Selection {
        /// All waiting messages, copies included.
        let waiting: [Mailbox.Entry]
        let chosen: [Mailbox.Entry]
        /// The oldest messages of an overfull mailbox.
        let excess: [Mailbox.Entry]
    }

    static func coordination<Input: TakeInput>() -> Coordination<Self, Input, Input.Output> {
        Coordination(by: { try $0.locate($1, &$2) }, confirm: { try $0.confirm($1, $2, &$3) })
    }

    /// Finds the coordinator for a take. Returns nil on the client's node if a long poll must keep waiting, and on a
    /// peer that is not ready to decide.
    private mutating func locate(_ input: some TakeInput, _ tx: inout Transaction) throws(NodeError) -> Coordinator? {
        var context = Context()
        if let known = try Context.of(tx) {
            (context.agent, context.lease) = (known.agent, known.lease)
        } else {
            context.agent = try input.mailbox(tx)
        }
        let agent = context.agent
        if case .peer = tx.call.client {
            guard tx.cluster.allows(.coordinate), index.mailbox(of: agent, tx) != nil else { return nil }
            return Self.decider(coordinator(of: agent, tx), context, tx)
        }
        // Open the mailbox only on the first run of the request, so that one that is closed during a long poll stays
        // closed.
        if tx.now == tx.call.startedAt {
            try open(agent, &tx)
            if let terms = input.terms { try begin(terms, for: agent, &tx) }
        }
        guard repeated(input, for: agent, tx).isEmpty else { return Self.decider(tx.cluster.me, context, tx) }
        guard !mustWait(input, for: agent, tx) else { return nil }
        if input.terms == nil, context.lease == nil, Self.needsMajority(tx) { context.lease = tx.newID().text }
        guard index.mailbox(of: agent, tx) != nil else {
            throw NodeError(
                .limitReached,
                "the limit of agents in this node's mailbox index is reached; use another node, or restart this one")
        }
        let node = coordinator(for: input, of: agent, tx)
        guard node != tx.cluster.me || !tx.cluster.allows(.coordinate) else { return Self.decider(node, context, tx) }
        // Before it decides, the coordinator must have replicated this node's writes and the messages that are waiting
        // here.
        var read = VersionVector()
        read.advance(tx.cluster.myLog, to: tx.events.head(of: tx.cluster.myLog))
        let waiting = Self.names(of: index.waiting(for: agent, tx), tx)
        for name in waiting { read.advance(name.log, to: name.sequence) }
        context.dropped = tx.events.lastDropped.compactMap { last in
            let kept = waiting.reduce(last.sequence + 1) { $1.log == last.log ? min($0, $1.sequence) : $0 }
            return kept > 1 ? EntryName(log: last.log, sequence: kept - 1) : nil
        }
        // Any node may have written a lease, so the coordinator then needs all that this node has.
        return Self.decider(node, context, after: leases(of: agent, tx).isEmpty ? read : nil, tx)
    }

    private static func decider(
        _ node: ReplicaID, _ context: Context, after: VersionVector? = nil, _ tx: borrowing Transaction
    ) -> Coordinator {
        var found = Coordinator(
            node, of: "the mailbox of \(context.agent.shown)", attachment: context.json, after: after,
            guarantee: "nothing was taken")
        found.checksLease = needsMajority(tx)
        return found
    }

    /// Takes messages for a client of this node, or reserves them for a client of a peer.
    mutating func take<Input: TakeInput>(_ input: Input, _ tx: inout Transaction) throws(NodeError)
        -> Response<Input.Output>
    {
        guard let context = try Context.of(tx) else { return wait(input, for: try input.mailbox(tx), tx) }
        let agent = context.agent
        if case .peer(let peer, let number) = tx.call.client {
            return try reserve(input, context, for: Reservations.Request(peer: peer, number: number), &tx)
        }
        var found = Selection(waiting: [], chosen: repeated(input, for: agent, tx), excess: [])
        if found.chosen.isEmpty {
            // This node is not the coordinator, or the long poll has nothing to take. That happens when a forwarded request
            // is retried and `locate` returns nil. The handler cannot start waiting at that point, so return an empty
            // reservation, for which `confirm` waits.
            guard coordinator(for: input, of: agent, tx) == tx.cluster.me, !mustWait(input, for: agent, tx) else {
                return .proposed([:])
            }
            found = select(input.most, of: input.type, for: agent, tx)
        }
        try Self.checkMajority(for: found, of: agent, &tx)
        return try hand(found, of: agent, to: input, under: context.proposal(for: input, tx), &tx) ?? .proposed([:])
    }

    /// The messages that an earlier request with the same lease has received.
    private mutating func repeated(_ input: some TakeInput, for agent: Name, _ tx: borrowing Transaction)
        -> [Mailbox.Entry]
    {
        guard let id = input.terms?.id else { return [] }
        return messages(of: agent, tx) { $0.id == id }
    }

    private mutating func reserve<Input: TakeInput>(
        _ input: Input, _ context: Context, for request: Reservations.Request, _ tx: inout Transaction
    ) throws(NodeError) -> Response<Input.Output> {
        let agent = context.agent
        var entries = reservations.entries(of: agent, for: request) ?? []
        if entries.isEmpty {
            var dropped = VersionVector()
            for entry in context.dropped { dropped.advance(entry.log, to: entry.sequence) }
            let found = select(input.most, of: input.type, for: agent, except: dropped, tx)
            try Self.checkMajority(for: found, of: agent, &tx)
            entries = Self.names(of: found.chosen, tx)
            // Drop the oldest messages if the mailbox is overfull. `settle` also names this node as the coordinator in
            // the mailbox's document, so that all nodes learn of it.
            settle(agent, found.waiting, taken: [], dropped: found.excess, &tx)
        }
        if !entries.isEmpty {
            // Hold the reservation for twice the time that the peer waits for the response.
            let until = tx.now.advanced(milliseconds: tx.settings.ackTimeoutMs * 2)
            let version = leases(of: agent, tx).version(of: entries)
            reservations.add(
                Reservations.Reservation(request: request, entries: entries, leaseVersion: version, until: until),
                of: agent, now: tx.now)
        }
        return .proposed((try? JSONValue(Self.entryNames.encoded(entries))) ?? [:])
    }

    /// The second step of a take, on the client's node: takes the messages that the coordinator has reserved. Returns
    /// nil until this node has replicated them, and a majority has stored their lease.
    private mutating func confirm<Input: TakeInput>(
        _ input: Input, _ proposal: JSONValue, _ tx: inout Transaction
    ) throws(NodeError) -> Response<Input.Output>? {
        let reserved = Set(try Self.entryNames.read(proposal))
        guard let context = try Context.of(tx), tx.cluster.allows(.coordinate),
            reserved.allSatisfy({ tx.events.hasRead($0) })
        else { return nil }
        let (agent, terms) = (context.agent, context.proposal(for: input, tx))
        if let terms, case let held = messages(of: agent, tx, under: { $0.id == terms.id }), !held.isEmpty {
            return try confirm(held, of: agent, to: input, under: terms, &tx)
        }
        // Go back to waiting if nothing was reserved, or if the client of a long poll is disconnecting and would lose
        // the messages. That releases any reservation, and the wait ends at once if the client has closed or timed out.
        guard !reserved.isEmpty, !(input.waitMs > 0 && tx.call.isClosing) else { return wait(input, for: agent, tx) }
        let waiting = index.waiting(for: agent, tx)
        // Keep the reserved messages that are still waiting. Another client may have taken some in the meantime, or
        // retention may have dropped them from the log.
        let chosen = inOrder(waiting, of: agent, nil, tx).filter {
            reserved.contains(tx.events.name(ofEntryAt: $0.position))
        }
        guard chosen.isEmpty else {
            let found = Selection(waiting: waiting, chosen: chosen, excess: [])
            return try hand(found, of: agent, to: input, under: terms, &tx)
        }
        // All reserved messages are gone. After a partition, the coordinator may not know yet that they were taken, so
        // retry until the timeout.
        guard tx.now < tx.call.startedAt.advanced(milliseconds: UInt64(input.waitMs) + tx.settings.ackTimeoutMs) else {
            throw .unavailable(
                "the coordinator of the mailbox of \(agent.shown) offers only messages that no longer exist; nothing "
                    + "was taken. Retry in a moment")
        }
        return .restart
    }

    static func names(of messages: [Mailbox.Entry], _ tx: borrowing Transaction) -> [EntryName] {
        messages.map { tx.events.name(ofEntryAt: $0.position) }
    }

    // MARK: - Waiting

    /// Whether a long poll must keep waiting: no message matches, or the client may have disconnected, in which case
    /// taken messages would be lost.
    private mutating func mustWait(_ input: some TakeInput, for agent: Name, _ tx: borrowing Transaction) -> Bool {
        guard input.waitMs > 0 else { return false }
        let (waiting, pause) = (index.waiting(for: agent, tx), RestorePause(tx))
        return tx.call.isClosing || inOrder(waiting, of: agent, input.type, tx).allSatisfy { pause.holds($0.time) }
    }

    /// Waits for a new message, or for the end of a lease.
    mutating func wait<Input: TakeInput>(_ input: Input, for agent: Name, _ tx: borrowing Transaction)
        -> Response<Input.Output>
    {
        let mailbox = index.mailbox(of: agent, tx)
        let leaseEnd = mailbox?.leases.nextEndMs(after: tx.nowMs).map { tx.now.advanced(milliseconds: $0 - tx.nowMs) }
        let arrivals = [Self.arrival(for: agent), Self.arrival(for: MailboxIndex.broadcastName)]
        let nothing = Input.output([], from: mailbox)
        return .wait(
            for: leaseEnd == nil ? arrivals : arrivals + [.document(.mailbox, agent)], ms: input.waitMs,
            retryAt: leaseEnd, else: .ok(nothing))
    }

    static func arrival(for receiver: Name) -> WaitKey { .condition("mail", receiver) }

    // MARK: - Deciding

    /// The node that assigns a mailbox's messages to clients.
    private mutating func coordinator(of agent: Name, _ tx: borrowing Transaction) -> ReplicaID {
        tx.cluster.coordinator(of: agent.text, preferred: index.mailbox(of: agent, tx)?.coordinator)
    }

    /// A node of the previous release grants no leases. Until none can be the coordinator, each node grants its own.
    private mutating func coordinator(for input: some TakeInput, of agent: Name, _ tx: borrowing Transaction)
        -> ReplicaID
    {
        input.terms == nil || tx.cluster.has(.leasedDeliveries) ? coordinator(of: agent, tx) : tx.cluster.me
    }

    /// Ends the reservations that are overdue, have lost their node, or have become leases.
    private mutating func pruneReservations(of agent: Name, _ tx: borrowing Transaction) {
        let leases = leases(of: agent, tx)
        reservations.remove(of: agent) {
            $0.until <= tx.now || !tx.cluster.isPresent($0.request.peer)
                || leases.version(of: $0.entries) > $0.leaseVersion
        }
    }

    /// A successor would not know this node's reservations, so it has to wait until their messages are taken.
    package mutating func delaysHandover(_ tx: borrowing Transaction) -> Bool {
        // A leaving node still names itself as the coordinator.
        let hasStopped = !tx.cluster.allows(.coordinate)
        for agent in reservations.mailboxes where hasStopped || coordinator(of: agent, tx) != tx.cluster.me {
            pruneReservations(of: agent, tx)
            let reserved = reservations.entries(of: agent)
            if Self.names(of: index.waiting(for: agent, tx), tx).contains(where: reserved.contains) { return true }
        }
        return false
    }

    /// The messages that a client may take, by highest priority and then oldest first. Excludes leased ones, and
    /// those that a full mailbox is about to drop.
    mutating func inOrder(
        _ waiting: [Mailbox.Entry], of agent: Name, _ type: Name?, _ tx: borrowing Transaction
    ) -> [Mailbox.Entry] {
        let (dropped, type) = (Set(Self.excess(waiting, of: agent, tx).map(\.position)), type.map(MessageType.init))
        let leases = leases(of: agent, tx)
        return waiting.filter { $0.isOffered && !dropped.contains($0.position) && !leases.hides($0, tx) }
            .filter { type == nil || $0.type == type }
            .sorted { $0.priority > $1.priority }
    }

    /// Selects up to `most` waiting messages that are not reserved for another client. Skips the log entries up to
    /// `dropped`, which retention has already removed at the client's node.
    private mutating func select(
        _ most: Int, of type: Name?, for agent: Name, except dropped: VersionVector = VersionVector(),
        _ tx: borrowing Transaction
    ) -> Selection {
        let waiting = index.waiting(for: agent, tx)
        pruneReservations(of: agent, tx)
        let leases = leases(of: agent, tx)
        let reserved = reservations.entries(of: agent)
        func isFree(_ entry: Mailbox.Entry) -> Bool {
            guard !reserved.isEmpty else { return true }
            // A message is also reserved if one of its duplicates is. A duplicate with an earlier timestamp may have
            // arrived and replaced the copy that was reserved.
            let copies = entry.hasCopies ? tx.events.copies(of: entry.position) : []
            return !([entry.position] + copies).contains { reserved.contains(tx.events.name(ofEntryAt: $0)) }
        }
        let excess = Self.excess(waiting, of: agent, tx).filter { isFree($0) && !leases.hides($0, tx) }
        var (chosen, bytes) = ([Mailbox.Entry](), 0)
        let pause = RestorePause(tx)
        for entry in inOrder(waiting, of: agent, type, tx) where isFree(entry) && !pause.holds(entry.time) {
            let name = tx.events.name(ofEntryAt: entry.position)
            guard name.sequence > dropped[name.log] else { continue }
            bytes += tx.events.byteCount(at: entry.position)
            guard chosen.count < most, chosen.isEmpty || bytes < Self.maximumTakenBytes else { break }
            chosen.append(entry)
        }
        return Selection(waiting: waiting, chosen: chosen, excess: excess)
    }

    /// Records taken and dropped messages in the mailbox's document. `waiting` must list all waiting messages.
    mutating func settle(
        _ agent: Name, _ waiting: [Mailbox.Entry], taken: [Mailbox.Entry], dropped: [Mailbox.Entry],
        _ tx: inout Transaction
    ) {
        let name = DocumentKind.mailbox.name(agent)
        var changes: [DocumentMap.Change] = []
        if coordinator(of: agent, tx) == tx.cluster.me,
            index.mailbox(of: agent, tx)?.coordinator != tx.cluster.me
        {
            changes.append(Self.setCoordinator(tx.cluster.me))
        }
        if !taken.isEmpty || !dropped.isEmpty {
            let receipts = Receipts(in: name, prefix: Mailbox.settledPrefix)
            var gone = Set((taken + dropped).map(\.position))
            for entry in taken + dropped where entry.hasCopies { gone.formUnion(tx.events.copies(of: entry.position)) }
            let finished = Dictionary(grouping: gone.map { tx.events.name(ofEntryAt: $0) }, by: \.log)
            let open = Dictionary(
                grouping: Self.names(of: waiting.filter { !gone.contains($0.position) }, tx), by: \.log)
            for (log, entries) in finished.sorted(by: { $0.key < $1.key }) {
                let sequences = entries.map(\.sequence)
                var settled = receipts.own(for: log, tx)
                // Mark this log's entries as done from the mailbox's opening through `end`, except the messages that
                // still wait. Earlier entries stay unmarked, because another node may have opened the mailbox earlier.
                let inLog = tx.events.firstSequence(of: log, from: index.mailbox(of: agent, tx)?.opened ?? 0)
                // Pinned messages are older than the log.
                let opened = Self.names(of: waiting, tx).reduce(inLog) { $1.log == log ? min($0, $1.sequence) : $0 }
                let first = settled.through == 0 ? opened : min(opened, settled.through + 1)
                var known = Settled()
                let end = sequences.reduce(settled.through, max)
                for sequence in (open[log] ?? []).map(\.sequence).sorted() where sequence <= end {
                    known.tried(sequence, attempt: 0, from: first)
                }
                known.pass(end, from: first)
                // Also mark each taken or dropped message individually, because it can precede `first`: merging a
                // peer's state can move the recorded start of a log past entries that this node still stores.
                for sequence in sequences { known.pass(sequence, from: sequence) }
                settled.merge(known)
                changes += receipts.changes(storing: settled, for: log, tx)
            }
            changes += receipts.expire(&tx).changes
        }
        if !dropped.isEmpty {
            changes.append(Self.countingDrops(dropped.count, for: agent, tx))
            let key = agent.bytes
            do {
                try tx.retention.announceDrop(
                    of: dropped.count, kind: "mailbox", name: Name(canonical: key.span.bytes) ?? agent)
            } catch {
                tx.report(error, while: "announcing dropped messages")
            }
        }
        counters.taken += taken.count
        counters.dropped += dropped.count
        if !changes.isEmpty { put(agent, changes, &tx) }
    }

    /// Gives a receipt to each copy that has arrived after its message was taken. Without one, the copy would wait again as
    /// soon as retention has removed the taken copy, and with it the knowledge that the two are one message.
    mutating func settleLateCopies(_ tx: inout Transaction) {
        for (agent, position) in index.takeLateCopies(tx) {
            let entry = tx.events.name(ofEntryAt: position)
            let receipts = Receipts(in: DocumentKind.mailbox.name(agent), prefix: Mailbox.settledPrefix)
            var (settled, copy) = (receipts.own(for: entry.log, tx), Settled())
            copy.pass(entry.sequence, from: entry.sequence)
            guard settled.merge(copy) else { continue }
            put(agent, receipts.changes(storing: settled, for: entry.log, tx), &tx)
        }
    }

    /// Drops the oldest messages of the overfull mailboxes that this node coordinates.
    mutating func dropExcess(_ tx: inout Transaction) {
        for agent in index.takeOverfull() where coordinator(of: agent, tx) == tx.cluster.me {
            let found = select(0, of: nil, for: agent, tx)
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
