import CRDT
import Testing

@testable import Engine
@testable import Mailboxes

@Suite("The leases of a mailbox")
struct MessageLeasesTests {
    private let message = EntryName(log: ReplicaID(1), sequence: 7)

    private func field(_ lease: MessageLeases.Lease) -> [UInt8] {
        var (leases, bytes) = (MessageLeases(), [UInt8]())
        leases.merge(lease, of: message)
        leases.encode(into: &bytes)
        return bytes
    }

    @Test("The newest write for a message counts, in any order of the nodes' fields")
    func newestWins() throws {
        let first = MessageLeases.Lease(id: "a", holder: "desk", untilMs: 9_000, version: 1, attempt: 1)
        let returned = MessageLeases.Lease(version: 2, attempt: 1)
        let second = MessageLeases.Lease(id: "b", untilMs: 5_000, version: 3, attempt: 2)
        for order in [[first, returned, second], [second, first, returned], [returned, second, first]] {
            var merged = MessageLeases()
            for lease in order {
                let bytes = field(lease)
                try merged.merge(field: bytes.span.bytes)
            }
            #expect(merged[message] == second)
            #expect(merged.nextEndMs(after: 4_999) == 5_000 && merged.nextEndMs(after: 5_000) == nil)
        }
    }

    @Test("Two leases that have not seen each other both count as attempts")
    func concurrent() {
        var merged = MessageLeases()
        merged.merge(MessageLeases.Lease(id: "b", version: 2, attempt: 1), of: message)
        merged.merge(MessageLeases.Lease(id: "a", version: 1, attempt: 1), of: message)
        #expect(merged[message] == MessageLeases.Lease(id: "b", version: 2, attempt: 2))
    }

    @Test("A lease from a clock that is far ahead hides nothing")
    func wrongClock() {
        #expect(!MessageLeases.Lease(id: "a", untilMs: 86_400_000).isActive(atMs: 0))
    }
}
