import CRDT
import Testing

@testable import JSON
@testable import ServiceKit

@Suite("Subtotals")
struct SubtotalsTests {
    /// One copy of a node's state. Log `n` writes at `n` milliseconds, and a value's length is its amount.
    private struct Replica {
        var map = DocumentMap(containers: ["d"])

        var fields: [DocumentMap.Field] { map.fields(of: "d") }
        var total: Int { Subtotals.counted(fields).flatMap(\.value).count }

        mutating func addOne(log: UInt64, atMs: UInt64? = nil, node: String = "a", horizonMs: UInt64) throws {
            let (prefix, own) = ("n/\(node)", "n/\(node)/\(log)")
            let subtotals = Subtotals(prefix: prefix, fields: map.fields(of: "d", prefix: prefix), horizonMs: horizonMs)
            var changes = try subtotals.changes(keeping: own) { $0.flatMap(\.value) }
            changes.append(.set(field: own, value: (map.value(of: own, in: "d") ?? []) + [1]))
            var put: [UInt8] = []
            DocumentMap.encode("d", changes, into: &put)
            try map.apply(put.span.bytes, at: HybridTimestamp(milliseconds: atMs ?? log, replica: ReplicaID(log)))
        }
    }

    private var original = Replica()

    init() throws { for log: UInt64 in 1...10 { try original.addOne(log: log, horizonMs: 0) } }

    @Test("The sum stays exact, and each node keeps a subtotal, four old fields and its own")
    mutating func bounded() throws {
        #expect(original.fields.count == 10)
        for log: UInt64 in 11...60 {
            try original.addOne(log: log, node: log % 2 == 0 ? "a" : "b", horizonMs: log)
            #expect(original.total == Int(log))
        }
        #expect(original.fields.count == 12)
    }

    @Test("Two copies of a node replace the same fields, and each amount counts once", arguments: [7, 11] as [UInt64])
    mutating func concurrent(horizonMs: UInt64) throws {
        var image = original
        try original.addOne(log: 11, horizonMs: 11)
        try image.addOne(log: 12, horizonMs: horizonMs)
        original.map.merge(image.map)
        #expect(original.total == 12)
        try original.addOne(log: 13, horizonMs: 13)
        #expect(original.total == 13 && original.fields.count == 6)
    }

    @Test("A disk image keeps the old field that the original still writes, however often it restarts")
    mutating func originalContinues() throws {
        var image = original
        for log: UInt64 in 101...120 { try image.addOne(log: log, horizonMs: 100) }
        try original.addOne(log: 10, atMs: 121, horizonMs: 100)
        original.map.merge(image.map)
        #expect(original.total == 31)
    }

    @Test("A field counts although it arrives after later ones were replaced")
    mutating func lateField() throws {
        var image = original
        try image.addOne(log: 11, horizonMs: 0)
        for log: UInt64 in 12...30 { try original.addOne(log: log, horizonMs: log) }
        original.map.merge(image.map)
        #expect(original.total == 30)
        try original.addOne(log: 31, horizonMs: 31)
        #expect(original.total == 31 && original.fields.count == 6)
    }
}
