import CRDT
import Engine
import Gossip
import JSON

/// Counters in documents that no partition overdraws (`BoundedCounter`): a node's slot is the sum of one field
/// for each of its logs, as JSON `{added, spent, given, inherited}`. The field is `NAME/<node>` for the node's first log
/// and `NAME/<node>/<log>` for later ones. So a new log has its node's share at once, and a copy of a node cannot
/// overwrite what the original has spent. The field `NAME/opening` also has the key `node`.
extension DocumentMap {
    /// A counter of a document; nil if it has none of this name.
    package func counter(_ name: String, of document: String) -> BoundedCounter? {
        counter(name, of: document, without: nil)
    }

    fileprivate func counter(_ name: String, of document: String, without skipped: String?) -> BoundedCounter? {
        var slots: [ReplicaID: BoundedCounter.Slot] = [:]
        for field in fields(of: document, prefix: name + "/") where field.name != skipped {
            let writer = field.name.dropping(bytes: name.utf8.count + 1).prefix(16)
            guard let value = try? JSONValue(field.value),
                let node = ReplicaID(text: value["node"]?.string ?? "\(writer)")
            else { continue }
            func number(_ value: JSONValue?) -> UInt64 { value?.whole ?? 0 }
            func numbers(_ value: JSONValue?) -> [ReplicaID: UInt64] {
                guard case .object(let members)? = value else { return [:] }
                return members.reduce(into: [:]) { found, member in
                    if let other = ReplicaID(text: member.key) { found[other] = number(member.value) }
                }
            }
            var slot = slots[node] ?? BoundedCounter.Slot()
            slot.added &+= number(value["added"])
            slot.spent &+= number(value["spent"])
            slot.given.merge(numbers(value["given"]), uniquingKeysWith: &+)
            slot.inherited.merge(numbers(value["inherited"]), uniquingKeysWith: &+)
            slots[node] = slot
        }
        return slots.isEmpty ? nil : BoundedCounter(slots)
    }
}

extension BoundedCounter {
    fileprivate static let noTakeOverField = "strict"
    /// Lets the shares in the counters of a document wait for an operator's removal of their node. A node that was replaced
    /// may have spent its share in writes that were lost with it.
    package static var noTakeOver: DocumentMap.Change { .set(field: noTakeOverField, value: Array("true".utf8)) }

    /// The nodes that have a share, by id.
    package var holders: [ReplicaID] {
        Set(slots.keys).union(slots.values.flatMap(\.given.keys)).sorted().filter { share(of: $0) > 0 }
    }

    /// The change that starts a counter with a fixed amount. Half of it is for a node, and half for the others.
    ///
    /// All nodes write the same field, so a counter that is started twice, on both sides of a partition or by a disk image,
    /// has the amount once.
    package static func opening(
        _ name: String, amount: UInt64, by node: ReplicaID, sharedWith others: [ReplicaID]
    ) -> DocumentMap.Change {
        let given = others.map { ("\($0)", JSONValue.number("\(amount / 2 / UInt64(others.count))")) }
        let slot = JSONValue.object([
            ("node", .string("\(node)")), ("added", .number("\(amount)")), ("given", .object(given)),
        ])
        return .set(field: "\(name)/opening", value: slot.encoded())
    }

    /// The change that stores this node's slot of a counter in a document.
    package func change(_ name: String, in document: String, _ engine: borrowing Engine) -> DocumentMap.Change {
        let (node, log) = (engine.replica, engine.cluster.log.me)
        let field = "\(name)/\(node)" + (log == node ? "" : "/\(log)")
        let (slot, earlier) = (
            self[node], engine.documents.counter(name, of: document, without: field)?[node] ?? Slot()
        )
        func number(_ all: UInt64, _ earlier: UInt64?) -> JSONValue { .number("\(all - min(all, earlier ?? 0))") }
        func object(_ all: [ReplicaID: UInt64], _ earlier: [ReplicaID: UInt64]) -> JSONValue {
            .object(all.sorted { $0.key < $1.key }.map { ("\($0.key)", number($0.value, earlier[$0.key])) })
        }
        var members: [(key: String, value: JSONValue)] = [
            ("added", number(slot.added, earlier.added)), ("spent", number(slot.spent, earlier.spent)),
            ("given", object(slot.given, earlier.given)),
        ]
        if !slot.inherited.isEmpty { members.append(("inherited", object(slot.inherited, earlier.inherited))) }
        return .set(field: field, value: JSONValue.object(members).encoded())
    }
}

extension Engine {
    /// A counter of a document. One node takes over the shares of nodes that have left the roster. The share of a node that
    /// is only absent waits for it.
    package func counter(_ name: String, of document: String) -> BoundedCounter? {
        guard var counter = documents.counter(name, of: document) else { return nil }
        var gone = counter.holders.filter { node in
            node != replica && (cluster.removed.contains(node) || !isPresent(node) && cluster.log.hasEnded(node: node))
        }
        // Until a restored node meets its cluster, it misses the spending since the backup.
        guard !gone.isEmpty, !isStranger else { return counter }
        let roster = cluster.roster
        let isStrict = documents.value(of: BoundedCounter.noTakeOverField, in: document) != nil
        gone.removeAll { roster.contains($0) || isStrict && !cluster.removed.contains($0) || !knowsAll(of: $0, roster) }
        // Not the coordinator: that changes with the health of members, which two nodes may see differently for a moment.
        let hash = XXH64.hash(Array(document.utf8).span.bytes)
        let heirs = roster.members.map { (XXH64.avalanche(hash ^ $0.replica.rawValue), $0.replica) }
        guard let heir = heirs.max(by: <)?.1 else { return counter }
        for node in gone { counter.inherit(from: node, by: heir) }
        return counter
    }

    /// The names of the first three of these nodes, for a message.
    package func shownNames(_ nodes: [ReplicaID]) -> String {
        nodes.prefix(3).map { shownName($0).shown }.joined(separator: ", ")
    }

    /// Whether no member can hold an unread write of a node that has left the roster: all are present, and have read no more.
    ///
    /// Vectors omit retired logs. An unread retirement was written before the link opened, so the handshakes cover those.
    private func knowsAll(of node: ReplicaID, _ roster: Roster) -> Bool {
        guard cluster.replication.hasReadHandshakes != false else { return false }
        let isSettled = cluster.replication.isRelaying && cluster.replication.isReadByEverybody(node)
        return roster.members.allSatisfy { member in
            guard member.replica != replica else { return true }
            if isSettled { return member.isPresent }
            guard member.isPresent, let vector = cluster.replication.vector(of: member.replica) else { return false }
            return vector.entries.allSatisfy {
                cluster.log.hasRead($0.replica, $0.sequence) || roster.contains(cluster.log.node(of: $0.replica))
            }
        }
    }

    /// Gives a peer what it asks of this node's share, and half of the rest, so that it need not ask soon again.
    package mutating func give(
        _ wanted: SharesWanted, to peer: ReplicaID, _ reaction: inout Reaction
    ) throws(NodeError) {
        guard canDecide else { return }
        var changes: [DocumentMap.Change] = []
        for (name, amount) in wanted.amounts where amount > 0 {
            guard var counter = counter(name, of: wanted.document) else { return }
            let share = counter.share(of: replica)
            let part = min(share, amount + (share - min(share, amount)) / 2)
            guard part > 0, counter.give(part, from: replica, to: peer) else { continue }
            changes.append(counter.change(name, in: wanted.document, self))
        }
        if !changes.isEmpty { try put(wanted.document, changes, &reaction) }
    }
}

/// How much of some counters of a document a node needs. It asks a peer with such a frame, and the answer is what that one writes to
/// the document.
///
/// | part | bytes |
/// |---|---|
/// | document | its name behind its length |
/// | amounts | how many, and for each the counter's name behind its length and the amount; numbers are varints |
package struct SharesWanted: Sendable {
    package static let frame = Frame.FrameType(rawValue: 23)
    private static let maximumAmounts = 16

    package let document: String
    package let amounts: [(name: String, amount: UInt64)]
    /// A log of the node that makes the counters, which is to be asked while there are none.
    private var maker: ReplicaID?

    package init(_ document: String, _ amounts: [(name: String, amount: UInt64)], madeBy maker: ReplicaID? = nil) {
        (self.document, self.amounts, self.maker) = (document, amounts, maker)
    }

    /// The peer that can give most; nil if there is none left to ask.
    fileprivate func richest(besides asked: Set<ReplicaID>, _ engine: borrowing Engine) -> ReplicaID? {
        let others = engine.presentNodes.filter { $0 != engine.replica && !asked.contains($0) }
        let counters = amounts.compactMap { engine.counter($0.name, of: document) }
        guard !counters.isEmpty else { return others.first { $0 == maker.map(engine.cluster.log.node(of:)) } }
        return others.max { a, b in
            (counters.map { $0.share(of: a) }.min() ?? 0, a) < (counters.map { $0.share(of: b) }.min() ?? 0, b)
        }
    }

    package init(_ bytes: RawSpan) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        document = try cursor.text(bytes, limit: DocumentMap.maximumNameBytes)
        var amounts: [(name: String, amount: UInt64)] = []
        for _ in 0..<(try cursor.count(bytes, limit: Self.maximumAmounts)) {
            amounts.append((try cursor.text(bytes, limit: 64), try cursor.varint(bytes)))
        }
        self.amounts = amounts
    }

    fileprivate func encode(into out: inout [UInt8]) {
        out.append(text: document)
        out.append(varint: UInt64(amounts.count))
        for (name, amount) in amounts {
            out.append(text: name)
            out.append(varint: amount)
        }
    }
}

/// Requests that need more of a counter than this node may spend. It asks one peer after the other for a part of what that one may
/// spend, the richest first, and the service tries the request again whenever a part has come.
package struct ShareWaits<Content: Sendable>: Sendable {
    private static var maximum: Int { 10_000 }
    /// How long a peer may take to give something, and how long a request waits in all, in milliseconds.
    private static var patienceMs: UInt64 { 500 }
    private static var longestMs: UInt64 { 1_500 }

    package struct Waiting: Sendable {
        package let id: RequestID
        package let content: Content
        fileprivate let until: Instant
        fileprivate var asked: Set<ReplicaID> = []
        fileprivate var askAgain: Instant
        /// What this node had when it asked last.
        fileprivate var had: [UInt64] = []
        fileprivate var document = ""

        fileprivate var wake: Instant { min(until, askAgain) }

        package func isLate(_ now: Instant) -> Bool { until <= now }
    }

    private var waiting: [Waiting] = []
    /// The counters' documents as they were when the requests were tried last.
    private var versions: [String: UInt64?] = [:]
    /// No request has to be tried again before this time.
    package private(set) var wake: Instant?

    package init() {}

    package var count: Int { waiting.count }

    package mutating func add(
        _ id: RequestID, _ content: Content, for wanted: SharesWanted, _ engine: inout Engine,
        _ reaction: inout Reaction
    ) throws(NodeError) {
        guard waiting.count < Self.maximum else {
            throw NodeError(
                status: 503,
                message: "\(waiting.count) requests wait here for a part of what they spend; ask another node")
        }
        let until = reaction.now.advanced(milliseconds: Self.longestMs)
        keep(Waiting(id: id, content: content, until: until, askAgain: reaction.now), for: wanted, &engine, &reaction)
    }

    package mutating func remove(_ id: RequestID) {
        waiting.removeAll { $0.id == id }
        if waiting.isEmpty { self = Self() }
    }

    /// Takes out all.
    package mutating func takeAll() -> [Waiting] {
        defer { self = Self() }
        return waiting
    }

    /// Takes out those that are to be tried again: their counters have changed, or it is time. Those that still need more have
    /// to be kept.
    package mutating func takeReady(_ engine: borrowing Engine, _ now: Instant) -> [Waiting] {
        guard !waiting.isEmpty else { return [] }
        let changed = versions.filter { engine.documents.version(of: $0.key) != $0.value }.keys
        guard !changed.isEmpty || wake.map({ $0 <= now }) ?? false else { return [] }
        func isReady(_ request: Waiting) -> Bool { changed.contains(request.document) || request.wake <= now }
        let ready = waiting.filter(isReady)
        waiting.removeAll(where: isReady)
        for document in changed { versions[document] = nil }
        if waiting.isEmpty { versions = [:] }
        wake = waiting.reduce(nil) { .earliest($0, $1.wake) }
        return ready
    }

    /// Lets a request wait on, and asks a peer for more if it is time.
    package mutating func keep(
        _ request: Waiting, for wanted: SharesWanted, _ engine: inout Engine, _ reaction: inout Reaction
    ) {
        var request = request
        let shares = wanted.amounts.map {
            engine.counter($0.name, of: wanted.document)?.share(of: engine.replica) ?? 0
        }
        // What came was not enough: somebody else may have the rest.
        if shares != request.had || request.askAgain <= reaction.now {
            request.had = shares
            let richest = wanted.richest(besides: request.asked, engine)
            request.askAgain = richest == nil ? request.until : reaction.now.advanced(milliseconds: Self.patienceMs)
            if let richest {
                request.asked.insert(richest)
                let missing = zip(wanted.amounts, shares).map { ($0.name, $0.amount - min($0.amount, $1)) }
                engine.send(SharesWanted.frame, to: richest, &reaction) {
                    SharesWanted(wanted.document, missing).encode(into: &$0)
                }
            }
        }
        request.document = wanted.document
        versions[wanted.document] = .some(engine.documents.version(of: wanted.document))
        waiting.append(request)
        wake = .earliest(wake, request.wake)
    }
}
