import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Core NATS: subscriptions, queue groups and at-most-once delivery across the cluster (docs/guides/nats.md).
///
/// A plain publish becomes a bus event. Each node delivers it from its own log or, on a live topic, as the engine passes it
/// on. Requests and replies are no events. To route them, every node announces its clients' subscriptions, and a message is forwarded only to the nodes
/// that have a matching one.
///
/// NATS clients close their connection permanently after an unknown `-ERR`, so every error here starts with a text that
/// nats-server also sends.
package struct Subjects: Service, ~Copyable {
    static let maximumSubscriptions = 10_000
    /// The limit for all clients of this node together.
    private static let maximumNodeSubscriptions = 500_000
    static let maximumPeerInterests = 65_536
    /// A forwarded message lists its target queue groups. These two limits keep that list to about 1 MiB.
    private static let maximumQueueInterests = 4_096
    private static let maximumQueueNameBytes = 256
    /// Each segment of a pattern is a node in the trees of this node and of every peer.
    private static let maximumSegments = 64
    /// The limit on deliveries of transient messages, across all commands of one input.
    private static let maximumDeliveriesPerInput = 700_000

    /// How long a leaving node waits for its clients to move to other nodes.
    private static let lameDuckMs: UInt64 = 2_000

    struct Client: Sendable {
        var sender: Sender
        var caller: Caller
        /// See `InboxOwners.owner`.
        let owner: [UInt8]
        var requests = ReceivedRequests()
        /// The entry of the client's last stored message, which a `PONG` confirms.
        var lastStored: EntryName?
        /// Maps the client's subscription numbers to subscription ids.
        var subscriptions: [UInt32: Int32] = [:]
    }

    /// The part of a client that its commands need.
    struct Sender: Sendable {
        let session: SessionID
        let settings: SubjectClient
        /// The default source of its events.
        let source: String

        /// The client is `tx.caller`.
        init(_ session: SessionID, _ settings: SubjectClient, _ tx: borrowing Transaction) {
            (self.session, self.settings) = (session, settings)
            // To NATS clients the name of a connection is only a label, so it needs no grant.
            let name = settings.name.flatMap { tx.caller.isOperator || tx.may(.act, .agent, Name($0)) ? $0 : nil }
            source = name ?? tx.caller.agent?.text ?? settings.name ?? "nats"
        }

        /// Its session, if it has turned `echo` off.
        var silent: SessionID? { settings.hasEcho ? nil : session }
    }

    struct Subscription: Sendable {
        let owner: Owner
        let interest: Interest
        let pattern: AddressPattern
    }

    /// The part of a subscription that delivery needs, kept separately because delivery is the hot path.
    struct Receiver: Sendable {
        let session: SessionID
        let number: UInt32
        let wantsHeaders: Bool
        var received = 0
        /// The subscription ends after this many messages; 0 for no limit.
        var most = 0
    }

    /// A peer's interest in a pattern, as stored in `remote`.
    struct PeerInterest: Hashable, Sendable {
        let peer: ReplicaID
        let queue: [UInt8]
    }

    var clients: [SessionID: Client] = [:]
    /// Indexed by subscription id. The ids of ended subscriptions are reused.
    var receivers: [Receiver] = []
    private var subscriptions: [Int32: Subscription] = [:]
    private var freeNumbers: [Int32] = []
    /// A cache of receivers by subject. It is cleared whenever a local or remote subscription changes.
    var routes = ByteMap<SubjectReceivers>()
    /// The patterns of local subscriptions and of peers.
    var local = SubjectTree<Int32>()
    var remote = SubjectTree<PeerInterest>()
    private var remoteInterests: [ReplicaID: Set<Interest>] = [:]
    /// The number of local subscriptions for each interest, and the owner of the first, who is charged for it.
    private var interests: [Interest: (count: Int, owner: Owner)] = [:]
    private(set) var inboxes = InboxOwners()
    /// The errors of refused commands, until they are collected for the audit log.
    private var refusals: [NodeError] = []
    /// The entries of `subscriptions`, of `interests`, and of `interests` that have a queue group, by owner.
    private var held = (subscriptions: SharedPool(), interests: SharedPool(), queues: SharedPool())
    private var changes: [SubjectFrame.Change] = []
    /// Whether this node is about to leave. It still serves its clients, but peers no longer advertise its address.
    private(set) var isLameDuck = false
    /// The address in the last broadcast. It changes with that of the machine.
    private var announcedAddress = ""
    /// The address for NATS clients that each peer has announced; empty if it has none or is about to leave.
    package private(set) var addresses: [ReplicaID: String] = [:]
    /// The number of local and remote patterns that begin with `$HYPHA`.
    var ownSubjects = 0
    /// The log positions of events that are waiting for delivery.
    var news: [Int] = []
    /// By log position: the publisher of a waiting event, if it has turned echo off.
    var silent: [Int: SessionID] = [:]
    /// The same for the events of live topics, by id.
    var silentLive: [UUID: SessionID] = [:]
    /// The buffer for the event that is being stored.
    var eventText = BusEventText()
    /// The work budget for the commands of the current input.
    private var slice = Meter.Slice.empty
    /// The round-robin counter for queue groups.
    var turn = 0
    var counters = (published: 0, delivered: 0, forwarded: 0, dropped: 0, unheard: 0, stored: 0, refused: 0)

    package init() {}

    // MARK: - Clients

    /// Handles input from a NATS client, which is `tx.caller`.
    package mutating func take(_ input: SubjectInput, _ bytes: RawSpan, _ tx: inout Transaction) {
        switch input {
        case .opened(let session, let settings, _):
            if clients[session] != nil { close(session) }
            clients[session] = Client(
                sender: Sender(session, settings, tx), caller: tx.caller, owner: InboxOwners.owner(tx.caller))
            if settings.isVerbose { say("+OK", to: session, &tx) }
        case .closed(let session): close(session)
        case .pass(let session, let command):
            guard case .publish(let subject, let reply, let headers, let payload, _) = command else { break }
            let message = SubjectMessage(subject: subject, reply: reply, headers: headers, payload: payload)
            do throws(NodeError) {
                try checkMayPublish(message, bytes, from: session, tx)
                pass(message, bytes, except: nil, &tx)
            } catch {
                counters.refused += 1
            }
        case .respond(let session, let command):
            guard case .publish(let subject, let reply, let headers, let payload, _) = command else { break }
            let message = SubjectMessage(subject: subject, reply: reply, headers: headers, payload: payload)
            respond(message, bytes, to: session, &tx)
        case .commands(let session, let commands):
            guard let sender = clients[session]?.sender else { break }
            slice = tx.meter.slice(steps: Self.maximumDeliveriesPerInput)
            // A flush or a drain must come after the client's earlier messages, even if their delivery was postponed.
            if case .publish(_, _, _, _, true)? = commands.first {} else { deliverPendingEvents(within: slice, &tx) }
            var written = tx.clients.lastWrite
            for command in commands {
                if case .ping = command { noteStored(by: session, since: &written, tx) }
                perform(command, of: sender, bytes, &tx)
            }
            noteStored(by: session, since: &written, tx)
        }
        announceInterests(&tx)
        if isLameDuck { awaitMovingClients(&tx) }
    }

    /// Closes the connection of a client that is not authorised or has exceeded its limits.
    package mutating func refuse(_ session: SessionID, _ error: NodeError, _ tx: inout Transaction) {
        counters.refused += 1
        // Clients stop reconnecting after an authorization error, so a temporary refusal must not look like one.
        let reason =
            error.status == 429 || error.category == .notReady
            ? "Connection throttling is active. Please try again later." : "Authorization Violation"
        tx.clients.disconnect(session, code: 1_008, "-ERR '\(reason)'\r\n")
        close(session)
    }

    /// The errors of the commands that were refused since the last call.
    package mutating func takeRefusals() -> [NodeError] {
        exchange(&refusals, with: [])
    }

    package func caller(of session: SessionID) -> Caller? { clients[session]?.caller }
    package var sessions: [SessionID] { clients.keys.sorted() }

    /// Ends the subscriptions that `tx.caller` may no longer read, after its grants have changed.
    package mutating func check(_ session: SessionID, _ tx: inout Transaction) {
        guard let settings = clients[session]?.sender.settings else { return }
        clients[session]?.caller = tx.caller
        clients[session]?.sender = Sender(session, settings, tx)
        for (_, id) in (clients[session]?.subscriptions ?? [:]).sorted(by: { $0.key < $1.key }) {
            guard let known = subscriptions[id], (try? checkMaySubscribe(known.interest, known.pattern, tx)) == nil
            else { continue }
            end(id)
            let subject = String(decoding: known.pattern.text, as: UTF8.self)
            say("-ERR 'Permissions Violation for Subscription to \"\(subject)\"'", to: session, &tx)
        }
        announceInterests(&tx)
    }

    private mutating func close(_ session: SessionID) {
        guard let client = clients.removeValue(forKey: session) else { return }
        for (_, id) in client.subscriptions.sorted(by: { $0.key < $1.key }) { end(id) }
    }

    func say(_ line: String, to session: SessionID, _ tx: inout Transaction) {
        let frame = tx.clients.frame { out, _ in
            out += line.utf8
            out.append(constant: "\r\n")
        }
        tx.clients.send(frame, to: session)
    }

    private mutating func noteStored(
        by session: SessionID, since written: inout EntryName?, _ tx: borrowing Transaction
    ) {
        guard tx.clients.lastWrite != written else { return }
        written = tx.clients.lastWrite
        clients[session]?.lastStored = written
    }

    /// Responds to a `PING`, with which a client flushes its messages, once a peer has them.
    private func confirmMessages(of session: SessionID, _ tx: inout Transaction) {
        say("PONG", to: session, &tx)
        guard let entry = clients[session]?.lastStored else { return }
        // Clients reconnect after this error.
        tx.clients.holdConfirmation(to: session, of: entry, else: .disconnection(line: "-ERR 'Stale Connection'\r\n"))
    }

    private static let invalidSubject = NodeError(.invalidRequest, "Invalid Subject")
    private static let tooManySubscriptions = NodeError(.invalidRequest, "maximum subscriptions exceeded")
    static let invalidPublishSubject = NodeError(.invalidRequest, "Invalid Publish Subject")

    /// The `-ERR` line for a refused command. A permissions violation is the only error after which all clients keep
    /// their connection, so errors without a NATS equivalent are reported as one, followed by their reason.
    private static func line(for error: NodeError, _ action: String, _ subject: String) -> String {
        var text = error.message
        if ![invalidSubject, tooManySubscriptions, invalidPublishSubject].contains(where: { $0.message == text }) {
            // nats-server gives no reason for a denied subject. It has no grants for the source of a message, though.
            let isAboutSubject = [401, 403].contains(error.status) && !text.contains("`act agent")
            let reason = isAboutSubject ? "" : " (\(text))"
            text = "Permissions Violation for \(action) to \"\(subject)\"\(reason)"
        }
        return "-ERR '\(String(decoding: text.utf8.map { max($0, 0x20) }, as: UTF8.self))'"
    }

    private mutating func perform(
        _ command: SubjectCommand, of sender: Sender, _ bytes: RawSpan, _ tx: inout Transaction
    ) {
        let session = sender.session
        func refuse(_ error: NodeError, _ action: String, _ subject: Range<Int>) {
            counters.refused += 1
            refusals.append(error)
            say(Self.line(for: error, action, bytes.extracting(subject).string), to: session, &tx)
        }
        switch command {
        case .ping: return confirmMessages(of: session, &tx)
        case .acknowledge: break
        case .subscribe(let number, let subject, let queue):
            do throws(NodeError) {
                var interest = Interest(pattern: bytes.extracting(subject).array, queue: bytes.extracting(queue).array)
                if InboxOwners.name(in: bytes.extracting(subject)) != nil {
                    interest.owner = clients[session]?.owner ?? []
                    try checkIsNotForeign(bytes.extracting(subject), to: interest.owner)
                }
                try subscribe(session, number, interest, tx)
            } catch {
                return refuse(error, "Subscription", subject)
            }
        case .unsubscribe(let number, let most): unsubscribe(session, number, after: most)
        case .publish(let subject, let reply, let headers, let payload, let isStored):
            let message = SubjectMessage(subject: subject, reply: reply, headers: headers, payload: payload)
            do throws(NodeError) {
                if isStored {
                    try store(message, bytes, from: sender, &tx)
                } else {
                    try checkMayPublish(message, bytes, from: session, tx)
                    guard !tx.meter.isOver(slice) else {
                        throw NodeError(.tooMuchWork, "too many deliveries; publish fewer messages at once")
                    }
                    counters.published += 1
                    let hasSubscribers = pass(message, bytes, except: sender.silent, &tx)
                    if !hasSubscribers, !reply.isEmpty, sender.settings.wantsNoResponders {
                        reportNoResponders(message, bytes, to: session, &tx)
                    }
                }
            } catch {
                return refuse(error, "Publish", subject)
            }
        }
        if sender.settings.isVerbose { say("+OK", to: session, &tx) }
    }

    // MARK: - Subscriptions

    private mutating func subscribe(
        _ session: SessionID, _ number: UInt32, _ interest: Interest, _ tx: borrowing Transaction
    ) throws(NodeError) {
        guard let pattern = AddressPattern(interest.pattern), pattern.segments.count <= Self.maximumSegments else {
            throw Self.invalidSubject
        }
        guard interest.queue.count <= Self.maximumQueueNameBytes else {
            throw NodeError(.invalidRequest, "the name of the queue is longer than \(Self.maximumQueueNameBytes) bytes")
        }
        let owner = tx.caller.owner
        guard hasRoom(for: interest, of: owner),
            clients[session]?.subscriptions.count ?? 0 < Self.maximumSubscriptions
        else {
            throw Self.tooManySubscriptions
        }
        try checkMaySubscribe(interest, pattern, tx)
        if let old = clients[session]?.subscriptions[number] { end(old) }
        let id = freeNumbers.popLast() ?? Int32(receivers.count)
        let wantsHeaders = clients[session]?.sender.settings.wantsHeaders ?? false
        let receiver = Receiver(session: session, number: number, wantsHeaders: wantsHeaders)
        if Int(id) == receivers.count { receivers.append(receiver) } else { receivers[Int(id)] = receiver }
        subscriptions[id] = Subscription(owner: owner, interest: interest, pattern: pattern)
        if routes.count > 0 { routes = ByteMap() }
        clients[session]?.subscriptions[number] = id
        local.insert(id, pattern)
        inboxes.count(interest, by: 1)
        if Self.isOwn(pattern) { ownSubjects += 1 }
        held.subscriptions.add(1, to: owner)
        interests[interest, default: (0, owner)].count += 1
        guard interests[interest]?.count == 1 else { return }
        held.interests.add(1, to: owner)
        if !interest.queue.isEmpty { held.queues.add(1, to: owner) }
        changes.append(SubjectFrame.Change(isNew: true, interest: interest))
    }

    private func hasRoom(for interest: Interest, of owner: Owner) -> Bool {
        func fits(_ pool: SharedPool, _ limit: Int) -> Bool { pool.refusal(to: owner, under: Quota(limit)) == nil }
        guard fits(held.subscriptions, Self.maximumNodeSubscriptions) else { return false }
        guard interests[interest] == nil else { return true }
        return fits(held.interests, Self.maximumPeerInterests)
            && (interest.queue.isEmpty || fits(held.queues, Self.maximumQueueInterests))
    }

    /// Whether a pattern is in the node's own namespace, `$HYPHA`.
    private static func isOwn(_ pattern: AddressPattern) -> Bool { pattern.segments.first == .text(hypha) }

    private mutating func unsubscribe(_ session: SessionID, _ number: UInt32, after most: Int) {
        guard let id = clients[session]?.subscriptions[number] else { return }
        if most > receivers[Int(id)].received { receivers[Int(id)].most = most } else { end(id) }
    }

    mutating func end(_ id: Int32) {
        guard let old = subscriptions.removeValue(forKey: id) else { return }
        clients[receivers[Int(id)].session]?.subscriptions[receivers[Int(id)].number] = nil
        freeNumbers.append(id)
        if routes.count > 0 { routes = ByteMap() }
        local.remove(id, old.pattern)
        inboxes.count(old.interest, by: -1)
        if Self.isOwn(old.pattern) { ownSubjects -= 1 }
        held.subscriptions.add(-1, to: old.owner)
        interests[old.interest]?.count -= 1
        guard let (left, owner) = interests[old.interest], left == 0 else { return }
        interests[old.interest] = nil
        held.interests.add(-1, to: owner)
        if !old.interest.queue.isEmpty { held.queues.add(-1, to: owner) }
        changes.append(SubjectFrame.Change(isNew: false, interest: old.interest))
    }

    /// The queue of a subscription; empty for none.
    func queue(of id: Int32) -> [UInt8] { subscriptions[id]?.interest.queue ?? [] }

    var hasSubscriptions: Bool { !subscriptions.isEmpty }

    // MARK: - Peers

    /// Announces pending interest changes to all peers. Messages that are forwarded later arrive after the
    /// announcement.
    mutating func announceInterests(_ tx: inout Transaction) {
        if !changes.isEmpty { announce(&tx) }
    }

    private func advertisedAddress(_ tx: borrowing Transaction) -> String {
        isLameDuck ? "" : tx.cluster.pubSubAddress
    }

    private mutating func announce(_ tx: inout Transaction) {
        // The node that accepts an event serves its queue groups, and no event has a subject with these beginnings.
        for change in changes where change.interest.queue.isEmpty {
            let text = change.interest.pattern
            guard !text.starts(with: Self.inbox), !text.starts(with: Self.nodePrefix),
                let pattern = AddressPattern(JSONText.canonical(String(decoding: text, as: UTF8.self)))
            else { continue }
            tx.clients.countSubscriber(to: pattern, times: change.isNew ? 1 : -1)
        }
        announcedAddress = advertisedAddress(tx)
        for frame in Self.frames(changes, isComplete: false, announcedAddress) {
            tx.cluster.broadcast(.subjects, frame)
        }
        changes.removeAll(keepingCapacity: true)
    }

    /// The frames that announce all local interests.
    private func everything(_ address: String) -> [[UInt8]] {
        let all = interests.keys.sorted {
            $0.pattern == $1.pattern
                ? $0.queue.lexicographicallyPrecedes($1.queue) : $0.pattern.lexicographicallyPrecedes($1.pattern)
        }
        return Self.frames(all.map { SubjectFrame.Change(isNew: true, interest: $0) }, isComplete: true, address)
    }

    private static func frames(_ changes: [SubjectFrame.Change], isComplete: Bool, _ address: String) -> [[UInt8]] {
        stride(from: 0, to: max(1, changes.count), by: SubjectFrame.maximumChanges).map { start in
            let part = changes[start..<min(start + SubjectFrame.maximumChanges, changes.count)]
            var frame: [UInt8] = []
            SubjectFrame.encode(isComplete: isComplete && start == 0, address: address, part, into: &frame)
            return frame
        }
    }

    package static let interests = Interests(occurrences: [.liveEvents], frames: [.subjects])

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        switch occurrence {
        case .linked(let peer, _):
            addresses[peer] = addresses[peer] ?? ""
            for frame in everything(advertisedAddress(tx)) {
                tx.cluster.send(.subjects, to: peer) { $0 += frame }
            }
        case .membersChanged where advertisedAddress(tx) != announcedAddress: announce(&tx)
        case .unlinked(let peer):
            addresses[peer] = nil
            forget(peer)
        case .frame(.subjects, let peer, let bytes):
            do throws(DecodeError) { try receive(bytes.span.bytes, from: peer, &tx) } catch {
                tx.cluster.closeLink(to: peer, "a bad frame about subjects (\(error))")
            }
            // The delivery may have ended a subscription that had a message limit.
            announceInterests(&tx)
            if isLameDuck { awaitMovingClients(&tx) }
        case .leaving where !isLameDuck && !tx.settings.pubSubAddress.isEmpty:
            isLameDuck = true
            announce(&tx)
            awaitMovingClients(&tx)
        case .liveEvent(let json, let id, let isOwn): show(live: json, id: id, isOwn: isOwn, &tx)
        case .eventsSkipped:
            // NATS has no notice of a gap. Its clients report a lost connection, and then subscribe again.
            for session in sessions where clients[session]?.subscriptions.isEmpty == false {
                tx.clients.disconnect(session, code: 1_012, "")
            }
        case .stopping:
            for session in clients.keys.sorted() { tx.clients.disconnect(session, code: 1_001, "") }
        default: break
        }
    }

    /// Postpones the node's departure while a client that has received the lame-duck notice is still connected and has
    /// another node to move to, or while messages wait for delivery. The engine limits the total time.
    func awaitMovingClients(_ tx: inout Transaction) {
        let mayMove =
            addresses.values.contains { !$0.isEmpty } && clients.values.contains { $0.sender.settings.wantsUpdates }
        let waitMs = mayMove || !news.isEmpty ? Self.lameDuckMs : 0
        tx.clients.postponeLeaving(to: tx.now.advanced(milliseconds: waitMs), for: Self.self)
    }

    private mutating func remove(_ interest: Interest, _ pattern: AddressPattern, of peer: ReplicaID) {
        remote.remove(PeerInterest(peer: peer, queue: interest.queue), pattern)
        inboxes.count(interest, by: -1)
        if Self.isOwn(pattern) { ownSubjects -= 1 }
    }

    private mutating func forget(_ peer: ReplicaID) {
        if routes.count > 0 { routes = ByteMap() }
        for interest in remoteInterests.removeValue(forKey: peer) ?? [] {
            guard let pattern = AddressPattern(interest.pattern) else { continue }
            remove(interest, pattern, of: peer)
        }
    }

    private mutating func receive(
        _ bytes: RawSpan, from peer: ReplicaID, _ tx: inout Transaction
    ) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        guard try cursor.u8(bytes) == 0 else { return try receive(message: &cursor, bytes, &tx) }
        if try cursor.u8(bytes) == 1 { forget(peer) }
        if routes.count > 0 { routes = ByteMap() }
        addresses[peer] = try cursor.text(bytes, limit: 1_024)
        for _ in 0..<(try cursor.count(bytes, limit: SubjectFrame.maximumChanges)) {
            let isNew = try cursor.u8(bytes) == 1
            let pattern = bytes.extracting(try cursor.block(bytes, limit: 4_096)).array
            let queue = bytes.extracting(try cursor.block(bytes, limit: 4_096)).array
            let owner = bytes.extracting(try cursor.block(bytes, limit: 4_096)).array
            let interest = Interest(pattern: pattern, queue: queue, owner: owner)
            guard let pattern = AddressPattern(pattern) else { throw .badValue(field: "pattern") }
            if !isNew {
                if remoteInterests[peer]?.remove(interest) != nil { remove(interest, pattern, of: peer) }
            } else if remoteInterests[peer]?.count ?? 0 < Self.maximumPeerInterests,
                remoteInterests[peer, default: []].insert(interest).inserted
            {
                remote.insert(PeerInterest(peer: peer, queue: queue), pattern)
                inboxes.count(interest, by: 1)
                if Self.isOwn(pattern) { ownSubjects += 1 }
            }
        }
    }

    // MARK: - Metrics

    package func levels(_ settings: NodeSettings) -> [Level] {
        let remedy = "end unused subscriptions, or spread the NATS clients over more nodes"
        return [
            Level(
                name: "nats_subscriptions", used: held.subscriptions.total, limit: Self.maximumNodeSubscriptions,
                remedy: remedy),
            Level(name: "nats_subjects", used: held.interests.total, limit: Self.maximumPeerInterests, remedy: remedy),
            Level(name: "nats_queues", used: held.queues.total, limit: Self.maximumQueueInterests, remedy: remedy),
        ]
    }

    package func measure(into out: inout MetricsWriter) {
        out.gauge("nats_clients", "Connected NATS clients.", clients.count)
        out.gauge("nats_subscriptions", "Subscriptions of connected NATS clients.", subscriptions.count)
        out.gauge("nats_peer_interests", "Subscriptions of NATS clients at other nodes.", remote.count)
        out.counter(
            "nats_published_total", "Published messages that are no events, such as requests and replies.",
            counters.published)
        out.counter("nats_stored_total", "Client messages that became events.", counters.stored)
        out.counter("nats_delivered_total", "Messages and events delivered to this node's clients.", counters.delivered)
        out.counter("nats_forwarded_total", "Messages sent to other nodes.", counters.forwarded)
        out.counter("nats_dropped_total", "Messages dropped because a link was too slow.", counters.dropped)
        out.counter("nats_unheard_total", "Requests without a responder.", counters.unheard)
        out.counter("nats_refused_total", "Commands refused.", counters.refused)
    }
}
