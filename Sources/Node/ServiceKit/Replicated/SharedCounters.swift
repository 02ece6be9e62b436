import CRDT
import Engine
import Gossip
import JSON

/// Stores bounded counters (`BoundedCounter`) in documents. Each node may spend only its own share of such a counter,
/// so the total cannot be overdrawn even in a partition.
///
/// A node's slot is the sum of one field per log, each holding the JSON `{added, spent, given, inherited}`. The field
/// is `NAME/<node>` for the node's first log and `NAME/<node>/<log>` for later ones. A new log therefore has its node's
/// share immediately, and a clone of a node cannot overwrite the original's spending. `Subtotals` replace old fields.
extension DocumentMap {
    /// Reads the bounded counter `name` from a document; nil if there is none.
    ///
    /// - Throws: `NodeError.unreadable` if one of the counter's fields is malformed. Skipping the field would forget
    ///   the spending that it records, so the same credits could be spent again.
    package func counter(
        _ name: String, of document: String, without skipped: String? = nil
    ) throws(NodeError) -> BoundedCounter? {
        let counted = Subtotals.counted(fields(of: document, prefix: name + "/")).filter { $0.name != skipped }
        return counted.isEmpty ? nil : try BoundedCounter(name, of: document, adding: counted)
    }
}

extension BoundedCounter {
    package init(_ name: String, of document: String, adding fields: [DocumentMap.Field]) throws(NodeError) {
        var slots: [ReplicaID: BoundedCounter.Slot] = [:]
        for field in fields {
            let stored = try StoredSlot.jsonType.read(stored: field.value, at: "\(field.name) of \(document)")
            let writer = field.name.dropping(bytes: name.utf8.count + 1).prefix(16)
            guard let node = ReplicaID(text: String(writer)) else {
                throw .unreadable("\(field.name) of \(document)", "it names no node")
            }
            var slot = slots[node] ?? BoundedCounter.Slot()
            slot.added &+= stored.slot.added
            slot.spent &+= stored.slot.spent
            slot.given.merge(stored.slot.given, uniquingKeysWith: &+)
            slot.inherited.merge(stored.slot.inherited, uniquingKeysWith: &+)
            slots[node] = slot
        }
        self.init(slots)
    }
}

private struct StoredSlot: JSONRecord {
    var slot = BoundedCounter.Slot()

    private static let amount = JSONType<UInt64>.integer(0...1 << 53)
    private static let byNode = JSONType.map(of: amount).converting { all in
        Dictionary(try all.map { (try JSONType.replica.read(.name($0)), $1) }) { $1 }
    } write: { (all: [ReplicaID: UInt64]) in
        Dictionary(uniqueKeysWithValues: all.map { (Name($0.description), $1) })
    }

    static let fields: [JSONField<Self>] = [
        .field("added", \.slot.added, amount),
        .field("spent", \.slot.spent, amount), .field("given", \.slot.given, byNode),
        .field("inherited", \.slot.inherited, byNode).omitting(json: "{}"),
    ]
}

extension BoundedCounter {

    /// The nodes that have a share, by id.
    package var holders: [ReplicaID] {
        Set(slots.keys).union(slots.values.flatMap(\.given.keys)).sorted().filter { share(of: $0) > 0 }
    }

    /// The changes that store this node's totals (added, spent, given and inherited) of the counter in a document.
    /// They write the field of the node's current log, minus the amounts that the node's other fields already record.
    package func changes(
        _ name: String, in document: String, _ tx: borrowing Transaction
    ) throws(NodeError) -> [DocumentMap.Change] {
        let (node, log) = (tx.cluster.me, tx.cluster.myLog)
        // The fields before a mark are deleted together, so none of them may change after it.
        let generation = RetiredMark.stamp(in: document, tx).map { "/\($0)" } ?? ""
        let field = "\(name)/\(node)" + (log == node ? "" : "/\(log)") + generation
        let earlier = try tx.documents.counter(name, of: document, without: field)?[node] ?? Slot()
        var slot = self[node]
        slot.added -= min(slot.added, earlier.added)
        slot.spent -= min(slot.spent, earlier.spent)
        for (other, all) in slot.given { slot.given[other] = all - min(all, earlier.given[other] ?? 0) }
        for (other, all) in slot.inherited { slot.inherited[other] = all - min(all, earlier.inherited[other] ?? 0) }
        let own = DocumentMap.Change.set(field: field, value: StoredSlot(slot: slot).encoded())
        // A subtotal would survive a concurrent deletion, and bring back this node's amounts without the other nodes'.
        guard !RetiredMark.mayBeDeleted(document, tx) else { return [own] }
        return try [own]
            + Subtotals(name, in: document, tx).changes(keeping: field) { (fields) throws(NodeError) in
                StoredSlot(slot: try BoundedCounter(name, of: document, adding: fields)[node]).encoded()
            }
    }
}

extension BoundedCounter {
    /// Reads a counter from a document, and reassigns the shares of nodes that have left the roster. Returns nil if
    /// there is no such counter.
    package init?(_ name: String, of document: String, _ tx: borrowing Transaction) throws(NodeError) {
        guard var counter = try tx.documents.counter(name, of: document) else { return nil }
        let succession = tx.cluster.succession(
            of: counter.holders, in: document,
            needsRemoval: false)
        if let (gone, heir) = succession { for node in gone { counter.inherit(from: node, by: heir) } }
        self = counter
    }
}

extension ClusterState {
    /// The names of the first three of these nodes, for a message.
    package func names(of nodes: [ReplicaID]) -> String {
        nodes.prefix(3).map { name(of: $0).shown }.joined(separator: ", ")
    }
}

/// A frame that requests shares of a document's counters from a peer. The peer responds by writing to the document.
///
/// | part | bytes |
/// |---|---|
/// | document | its length-prefixed name |
/// | amounts | a count, then each counter's length-prefixed name and amount; numbers are varints |
package struct ShareRequest: Sendable {
    private static let maximumAmounts = 16

    package let document: String
    package let amounts: [(name: String, amount: UInt64)]

    package init(_ document: String, _ amounts: [(name: String, amount: UInt64)]) {
        (self.document, self.amounts) = (document, amounts)
    }

    /// Gives a peer the requested part of this node's share, and half of the rest, so that it need not ask again soon.
    package func give(to peer: ReplicaID, _ tx: inout Transaction) throws(NodeError) {
        guard tx.cluster.allows(.coordinate) else { return }
        var changes: [DocumentMap.Change] = []
        for (name, amount) in amounts where amount > 0 {
            guard var counter = try BoundedCounter(name, of: document, tx) else { return }
            let share = counter.share(of: tx.cluster.me)
            let part = min(share, amount + (share - min(share, amount)) / 2)
            guard part > 0, counter.give(part, from: tx.cluster.me, to: peer) else { continue }
            changes += try counter.changes(name, in: document, tx)
        }
        if !changes.isEmpty { try tx.put(document, changes) }
    }

    /// Sends this request to the peer with the largest share, for work that has no client to keep waiting.
    package func askRichestPeer(_ tx: inout Transaction) throws(NodeError) {
        if let peer = try richest(besides: [], tx) { tx.cluster.send(.creditShares, to: peer) { encode(into: &$0) } }
    }

    /// The peer with the largest share, excluding those in `asked`; nil if none is left.
    fileprivate func richest(besides asked: Set<ReplicaID>, _ tx: borrowing Transaction) throws(NodeError) -> ReplicaID?
    {
        let others = tx.cluster.presentNodes.filter { $0 != tx.cluster.me && !asked.contains($0) }
        var counters: [BoundedCounter] = []
        for (name, _) in amounts {
            if let counter = try BoundedCounter(name, of: document, tx) { counters.append(counter) }
        }
        guard !counters.isEmpty else { return nil }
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

/// The state of a request that needs more of a counter than this node's share. It requests the difference from one peer
/// at a time, starting with the largest share.
private struct ShareSearch: Sendable {
    /// The timeout for one peer, and for the whole request, in milliseconds.
    static let timeoutMs: UInt64 = 500
    static let longestMs = 1_500

    private var asked: Set<ReplicaID> = []
    /// This node's shares at the time of its last request.
    private var had: [UInt64]?
    /// When to try the next peer; nil if none is left.
    private(set) var nextRequestAt: Instant?

    /// Marks one peer as already tried for each timeout period in `ageMs`. A forwarded request starts a new search with
    /// each attempt, and would otherwise ask the same unresponsive peer every time.
    mutating func skipPeers(timedOutAfterMs ageMs: Int, _ wanted: ShareRequest, _ tx: borrowing Transaction) throws {
        for _ in 0..<max(0, ageMs) / Int(Self.timeoutMs) {
            if let peer = try wanted.richest(besides: asked, tx) { asked.insert(peer) }
        }
    }

    /// Sends a request to the next peer if the last one granted too little or timed out.
    mutating func advance(_ wanted: ShareRequest, _ tx: inout Transaction) throws {
        let shares = try wanted.amounts.map {
            try BoundedCounter($0.name, of: wanted.document, tx)?.share(of: tx.cluster.me) ?? 0
        }
        guard shares != had || nextRequestAt.map({ $0 <= tx.now }) == true else { return }
        (had, nextRequestAt) = (shares, nil)
        guard let richest = try wanted.richest(besides: asked, tx) else { return }
        asked.insert(richest)
        nextRequestAt = tx.now.advanced(milliseconds: Self.timeoutMs)
        let missing = zip(wanted.amounts, shares).map { ($0.name, $0.amount - min($0.amount, $1)) }
        tx.cluster.send(.creditShares, to: richest) { ShareRequest(wanted.document, missing).encode(into: &$0) }
    }
}

extension Coordinator {
    /// The member of an attachment that tells `Response.spending` how many milliseconds a request has waited.
    package static func requestAge(_ tx: borrowing Transaction) -> (key: String, value: JSONValue) {
        (key: "age_ms", value: .number(Int(tx.now.milliseconds(since: tx.call.startedAt))))
    }
}

extension Coordination where Owner: ~Copyable {
    /// Routes all attempts of a request with the same `id` to one node, so that a retry changes a shared counter only
    /// once.
    ///
    /// Two copies of an event or a document merge into one, but two increments of a counter add up, so a single node
    /// has to recognize the retries. A request without an id runs where it arrives.
    ///
    /// A coordinator cannot keep a forwarded request waiting. If it must first fetch shares of the counter from its
    /// peers (`Response.spending`), it responds with `Response.proposed`, and the node that received the request sends
    /// it again. Each attempt carries the request's age in its attachment.
    package static func once(id: @escaping @Sendable (Input) -> Name?) -> Self {
        Self { _, input, tx in
            guard let id = id(input) else { return nil }
            var coordinator = Coordinator(
                tx.cluster.coordinator(of: id.text, preferred: nil), of: "request \(id.shown)",
                attachment: .object([Coordinator.requestAge(tx)]))
            coordinator.failsOver = false
            return coordinator
        } confirm: { _, _, _, _ in
            .restart
        }
    }
}

/// The result of one attempt to spend from shared counters.
package enum Spent<Body: JSONRepresentable> {
    case done(Response<Body>)
    /// This node's share of the counter is too small. If no peer transfers enough in time, the client gets `refusal`.
    case lacking(ShareRequest, refusal: NodeError)
}

extension Response {
    /// Runs `attempt`. If this node's share is too small, requests more from peers and retries for up to 1.5 s.
    /// `noteRefusal` is called for a request that still fails.
    package static func spending<Owner: Service & ~Copyable>(
        _ owner: inout Owner, _ tx: inout Transaction, noteRefusal: (@Sendable (inout Owner) -> Void)? = nil,
        _ attempt: @escaping @Sendable (inout Owner, inout Transaction) throws -> Spent<Body>
    ) throws -> Self { try spending(&owner, &tx, ShareSearch(), noteRefusal, attempt) }

    private static func spending<Owner: Service & ~Copyable>(
        _ owner: inout Owner, _ tx: inout Transaction, _ search: ShareSearch,
        _ noteRefusal: (@Sendable (inout Owner) -> Void)?,
        _ attempt: @escaping @Sendable (inout Owner, inout Transaction) throws -> Spent<Body>
    ) throws -> Self {
        switch try attempt(&owner, &tx) {
        case .done(let response): return response
        case .lacking(let wanted, let refusal):
            let forwardedAgeMs = (tx.call.attachment as? JSONValue)?["age_ms"]?.wholeNumber
            guard forwardedAgeMs ?? Int(tx.now.milliseconds(since: tx.call.startedAt)) < ShareSearch.longestMs,
                let (kind, key) = DocumentKind.split(Array(wanted.document.utf8).span.bytes)
            else {
                noteRefusal?(&owner)
                throw refusal
            }
            var search = search
            if let forwardedAgeMs { try search.skipPeers(timedOutAfterMs: forwardedAgeMs, wanted, tx) }
            try search.advance(wanted, &tx)
            guard forwardedAgeMs == nil else { return .proposed() }
            return .wait(
                for: .document(kind, key), ms: ShareSearch.longestMs, retryAt: search.nextRequestAt,
                else: try .refused(refusal)
            ) { [search] (owner: inout Owner, tx) in try spending(&owner, &tx, search, noteRefusal, attempt) }
        }
    }
}
