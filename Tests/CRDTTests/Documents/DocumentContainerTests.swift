import Testing

@testable import CRDT

@Suite("Containers and orphaned fields")
struct DocumentContainerTests {
    private let filled = Put("box/a", [.create, .set(field: "x", value: [1])], stamp(1))
    private let concurrent = Put("box/a", [.set(field: "y", value: [2])], stamp(2, by: 2))
    private let emptied = Put("box/a", [.unset(field: "x")], stamp(3))

    private func containers(_ puts: [Put]) throws -> DocumentMap {
        var map = DocumentMap(containers: ["box/"])
        for put in puts { try put.apply(to: &map) }
        return map
    }

    @Test("A container ends with its last field, and its record with the last tombstone")
    func end() throws {
        var map = try containers([filled, emptied])
        #expect(!map.exists("box/a") && map.count == 0 && map.hash == 0)
        #expect(map.usage(ofKind: "box").count == 0)
        map.collect(through: .max, atMost: 10)
        #expect(map.usedBytes == 0 && map.documents.count == 0)
    }

    @Test("A concurrent field survives in every order, and even after the record was freed")
    func concurrentWrite() throws {
        var late = try containers([filled, emptied])
        late.collect(through: .max, atMost: 10)
        try concurrent.apply(to: &late)
        #expect(late.fields(of: "box/a").map(\.name) == ["y"])
        try everyOrder(of: [filled, concurrent, emptied]) { order in
            let map = try containers(order)
            #expect(map.fields(of: "box/a") == late.fields(of: "box/a"))
            #expect(map.hash == late.hash && map.usage(ofKind: "box").count == 1)
        }
    }

    @Test("A snapshot from a replica that has freed a container removes only the fields that this replica knew")
    func join() throws {
        var map = try containers([filled, concurrent])
        var join = DocumentMap.Join(theirs: CausalContext([ReplicaID(1): emptied.stamp.time]))
        while !map.finish(&join) {}
        #expect(map.fields(of: "box/a").map(\.name) == ["y"])
        #expect(try map.hash == containers([filled, concurrent, emptied]).hash)
    }

    @Test("Only old fields without a document are orphans")
    func orphans() throws {
        let map = try documents([filled, Put("box/a", [.remove], stamp(1, 1)), concurrent])
        #expect(map.orphans(through: stamp(1).time, atMost: 9).isEmpty)
        #expect(map.orphans(through: .max, atMost: 9).map(\.lastWrite) == [concurrent.stamp])
        #expect(try documents([filled]).orphans(through: .max, atMost: 9).isEmpty)
    }
}
