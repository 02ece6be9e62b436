import Testing

@testable import CRDT

@Suite("Reading the changes of a document")
struct DocumentChangesTests {
    private var map = DocumentMap()
    private var position = DocumentMap.ReadPosition()

    init() throws {
        let fields = ["a", "b", "c"].map { DocumentMap.Change.set(field: $0, value: bytes("1")) }
        try Put("d", [.create] + fields, stamp(10)).apply(to: &map)
    }

    private mutating func changed() -> [String]? { map.fields(of: "d", after: &position)?.map(\.name) }

    @Test("A reader gets each write once, also one with an old stamp, and none that has lost")
    mutating func writes() throws {
        #expect(changed() == ["a", "b", "c"])
        #expect(changed() == [])
        try Put("d", [.set(field: "a", value: bytes("2"))], stamp(20)).apply(to: &map)
        try Put("d", [.set(field: "b", value: bytes("lost")), .set(field: "late", value: bytes("1"))], stamp(5)).apply(
            to: &map)
        #expect(changed() == ["a", "late"])
        #expect(changed() == [])
    }

    @Test(
        "A reader has to start over if a field is gone, or the document was removed or created again",
        arguments: [DocumentMap.Change.unset(field: "b"), .remove, .create])
    mutating func restarts(change: DocumentMap.Change) throws {
        _ = changed()
        try Put("d", [change], stamp(20)).apply(to: &map)
        #expect(changed() == nil)
    }
}
