@testable import CRDT

/// A put together with its stamp.
struct Put {
    let document: String
    let changes: [DocumentMap.Change]
    let stamp: HybridTimestamp

    init(_ document: String, _ changes: [DocumentMap.Change], _ stamp: HybridTimestamp) {
        self.document = document
        self.changes = changes
        self.stamp = stamp
    }

    func apply(to map: inout DocumentMap) throws {
        var body: [UInt8] = []
        DocumentMap.encode(document, changes, into: &body)
        try map.apply(body.span.bytes, at: stamp)
    }
}

func documents(_ puts: [Put]) throws -> DocumentMap {
    var map = DocumentMap()
    for put in puts { try put.apply(to: &map) }
    return map
}

func bytes(_ text: String) -> [UInt8] { Array(text.utf8) }

/// The readable state of a document.
struct VisibleDocument: Equatable {
    let created: HybridTimestamp
    let fields: [DocumentMap.Field]
}

extension DocumentMap {
    /// Returns the readable state of the named documents.
    func visibleState(_ names: [String]) -> [String: VisibleDocument] {
        names.reduce(into: [:]) { all, name in
            if let created = created(name) { all[name] = VisibleDocument(created: created, fields: fields(of: name)) }
        }
    }

    /// Merges a chunk without causal contexts, so no local write is dropped.
    mutating func merge(chunk: RawSpan) throws(DecodeError) {
        var union = Join()
        try merge(chunk: chunk, &union)
    }

    /// Encodes the whole map as chunks of at most `limit` bytes.
    func chunks(atMost limit: Int) -> [[UInt8]] {
        var (chunks, walk): ([[UInt8]], Walk) = ([], Walk())
        while true {
            var chunk: [UInt8] = []
            let hasMore = encodeChunk(&walk, atMost: limit, into: &chunk)
            chunks.append(chunk)
            if !hasMore { return chunks }
        }
    }
}

/// A naive reference model of `DocumentMap`, which keeps every put and replays them all on each read.
struct DocumentModel {
    private var puts: [Put] = []

    mutating func apply(_ put: Put) { puts.append(put) }

    func visibleState(_ names: [String]) -> [String: VisibleDocument] {
        names.reduce(into: [:]) { all, name in all[name] = visibleState(name) }
    }

    private func visibleState(_ name: String) -> VisibleDocument? {
        var created: HybridTimestamp?
        var removed = HybridTimestamp(time: 0, replica: ReplicaID(0))
        var floor: UInt64 = 0
        var fields: [String: (value: [UInt8]?, stamp: HybridTimestamp)] = [:]
        for put in puts where put.document == name {
            for change in put.changes {
                switch change {
                case .create: created = max(created ?? put.stamp, put.stamp)
                case .remove: removed = max(removed, put.stamp)
                case .expireDocument(let written): removed = max(removed, written)
                case .expireFields(let time): floor = max(floor, min(time, put.stamp.time))
                case .set(let field, let value):
                    if fields[field].map({ $0.stamp < put.stamp }) ?? true { fields[field] = (value, put.stamp) }
                case .unset(let field):
                    if fields[field].map({ $0.stamp < put.stamp }) ?? true { fields[field] = (nil, put.stamp) }
                case .expire(let field, let written):
                    if fields[field].map({ $0.stamp <= written }) ?? true { fields[field] = (nil, written) }
                }
            }
        }
        guard let created, removed < created else { return nil }
        let visible = fields.compactMap { name, field in
            field.stamp > removed && field.stamp.time >= floor
                ? field.value.map { DocumentMap.Field(name: name, value: $0, stamp: field.stamp) } : nil
        }
        return VisibleDocument(
            created: created, fields: visible.sorted { $0.name.utf8.lexicographicallyPrecedes($1.name.utf8) })
    }
}

/// Generates random puts with unique, unordered stamps. They use few documents and fields, so conflicts and late writes
/// are common.
struct RandomPuts {
    static let names = (0..<6).map { "document \($0)" }
    private var generator: SeededGenerator
    private var used: Set<HybridTimestamp> = []

    init(seed: UInt64) { generator = SeededGenerator(seed) }

    mutating func next(through ms: ClosedRange<UInt64>) -> Put {
        var stamp: HybridTimestamp
        repeat {
            stamp = HybridTimestamp(
                milliseconds: .random(in: ms, using: &generator), counter: .random(in: 0...3, using: &generator),
                replica: ReplicaID(.random(in: 1...3, using: &generator)))
        } while !used.insert(stamp).inserted
        let changes = (0..<Int.random(in: 1...3, using: &generator)).map { _ in change() }
        return Put(Self.names.randomElement(using: &generator)!, changes, stamp)
    }

    private mutating func change() -> DocumentMap.Change {
        let field = "field \(Int.random(in: 0..<5, using: &generator))"
        switch Int.random(in: 0..<12, using: &generator) {
        case 0..<2: return .create
        case 2: return .remove
        case 3..<6: return .unset(field: field)
        default:
            let count = Bool.random(using: &generator) ? Int.random(in: 0..<20, using: &generator) : 300
            return .set(field: field, value: (0..<count).map { _ in .random(in: 0...255, using: &generator) })
        }
    }
}
