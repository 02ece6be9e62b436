import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

extension DocumentKind {
    /// By node: the backlogs that exceed its memory. It exists only while there are some.
    static let overflow = DocumentKind(rawValue: "overflow")
}

/// A backlog that exceeds a node's memory, with the kind and address of one of its events.
struct Overflow: Equatable, Sendable {
    let consumer: Consumer
    let kind: EventKind
    let address: [UInt8]

    init(_ consumer: Consumer, kind: EventKind, address: [UInt8]) {
        (self.consumer, self.kind, self.address) = (consumer, kind, address)
    }

    fileprivate func encode(into out: inout [UInt8]) {
        out.append(text: consumer.kind.rawValue)
        for bytes in [consumer.name.bytes, consumer.owner.key.bytes, address] {
            out.append(varint: UInt64(bytes.count))
            out += bytes
        }
        out.append(kind.rawValue)
    }

    fileprivate init?(_ cursor: inout ByteCursor, _ bytes: RawSpan) {
        guard let consumer = (try? cursor.text(bytes, limit: 16)).flatMap(Consumer.Kind.init),
            let name = try? cursor.block(bytes, limit: bytes.byteCount),
            let owner = try? cursor.block(bytes, limit: bytes.byteCount),
            let address = try? cursor.block(bytes, limit: bytes.byteCount),
            let kind = (try? cursor.u8(bytes)).flatMap(EventKind.init(rawValue:))
        else { return nil }
        self.init(
            Consumer(
                kind: consumer, name: Name(bytes: bytes.extracting(name).array),
                owner: Owner(key: Name(bytes: bytes.extracting(owner).array))), kind: kind,
            address: bytes.extracting(address).array)
    }
}

/// Replicates each node's overflows. Every node stores every pending event, so all nodes must refuse publishers once one of them is
/// full. The overflows of absent nodes are ignored.
struct Overflows: Sendable {
    private static let field = "backlogs"
    /// The maximum number of overflows in one document.
    private static let maximum = 256

    var own: [Overflow] = [] { didSet { if own != oldValue { isStale = true } } }
    /// Whether `write` is due.
    private(set) var isUnwritten = false
    /// The backlogs that are full at present peers.
    private(set) var ofPeers: [FullBacklog] = []
    /// Whether `read` is due.
    var isStale = true
    /// The documents of nodes that are gone for good.
    private var obsolete: [String] = []

    /// Reads the overflows of this node's peers.
    mutating func read(_ tx: inout Transaction) {
        (isStale, isUnwritten, obsolete) = (false, true, [])
        var backlogs: [FullBacklog] = []
        for document in tx.documents.newest(1_024, prefix: DocumentKind.overflow.prefix) {
            guard let node = document.dropping(prefix: DocumentKind.overflow.prefix).flatMap({ ReplicaID(text: $0) }),
                node != tx.cluster.me, let value = tx.documents.value(of: Self.field, in: document)
            else { continue }
            guard tx.cluster.isPresent(node), let name = tx.cluster.member(node)?.name else {
                if tx.cluster.isAbsentWithoutEntries(node) { obsolete.append(document) }
                continue
            }
            let limit = "the space for pending events at the node \(name) (--log-bytes, and half of --history-bytes)"
            _ = Consumers.with(&tx) { consumers, tx in
                var cursor = ByteCursor(value.span.bytes)
                while let overflow = Overflow(&cursor, value.span.bytes) {
                    guard let filter = consumers.filterToRefuse(overflow, tx) else { continue }
                    backlogs.append(overflow.consumer.backlog(filter, rule: nil, exceeding: limit))
                }
            }
        }
        ofPeers = backlogs
    }

    /// Writes this node's overflows if they have changed.
    mutating func write(_ tx: inout Transaction) {
        for document in exchange(&obsolete, with: []) { _ = try? tx.put(document, [.remove]) }
        isUnwritten = (try? writeOwn(&tx)) == nil
    }

    private func writeOwn(_ tx: inout Transaction) throws(NodeError) {
        let document = DocumentKind.overflow.name(Name(tx.cluster.me.description))
        var value: [UInt8] = []
        for overflow in own.prefix(Self.maximum) { overflow.encode(into: &value) }
        guard value != tx.documents.value(of: Self.field, in: document) ?? [] else { return }
        if value.isEmpty {
            try tx.put(document, [.remove])
        } else {
            try tx.putOrCreate(document, [.set(field: Self.field, value: value)])
        }
    }
}
