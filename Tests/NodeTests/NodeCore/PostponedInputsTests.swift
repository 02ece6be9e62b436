import Engine
import JSON
import Testing

@testable import NodeCore

@Suite("Inputs that wait for a merge")
struct PostponedInputsTests {
    /// Queues a message for each sender. Its bytes are its index.
    private func queue(_ senders: [(session: UInt64, owner: Name?, mebibytes: Int)]) -> PostponedInputs {
        var queue = PostponedInputs()
        for (index, sender) in senders.enumerated() {
            let bytes = [UInt8](repeating: UInt8(index), count: sender.mebibytes << 20)
            _ = queue.keep(
                .sessionText(SessionID(sender.session)), bytes.span.bytes, of: sender.owner.map(Owner.init(key:)))
        }
        return queue
    }

    private func drain(_ full: PostponedInputs) -> (evicted: [UInt8], kept: [UInt8]) {
        var (queue, evicted, kept) = (full, [UInt8](), [UInt8]())
        while queue.isOverfull { evicted.append(queue.evict().bytes[0]) }
        while !queue.isEmpty { kept.append(queue.removeFirst().bytes[0]) }
        return (evicted, kept)
    }

    @Test("The largest owner gives way, over all of its connections")
    func largest() {
        let (evicted, kept) = drain(queue([(1, "ada", 13), (2, "eve", 6), (3, "eve", 6), (3, nil, 6), (4, "bob", 2)]))
        #expect(evicted == [1] && kept == [0, 2, 3, 4])
    }

    @Test("A connection keeps its order when it changes its owner")
    func order() {
        let (evicted, kept) = drain(queue([(1, "ada", 2), (2, "bob", 1), (2, "eve", 31)]))
        #expect(evicted == [1, 2] && kept == [0])
    }
}
