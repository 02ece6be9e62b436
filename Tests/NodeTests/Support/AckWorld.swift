@testable import Events
import CRDT
import JSON

@testable import Gossip
@testable import Engine
@testable import NodeCore

/// An event without an id.
let anyEvent = #"{"type":"test","scope":"ui","trace_id":"t","agent_id":"a","payload":{"pattern":"p"}}"#

/// `anyEvent` with the id `id(number)`.
func event(_ number: Int) -> String { #"{"id":"\#(id(number))","# + anyEvent.dropFirst() }

extension NodeWorld {
    /// Sends a write with an acknowledgement level. Returns nil if the response is still pending.
    mutating func write(
        _ i: Int, as request: UInt64 = 7, _ what: Request, _ ack: String, after clock: CompactVector? = nil,
        _ body: String
    ) -> TestResponse? {
        feed(.request(RequestID(request), what, by: .local, after: clock, ack: AckLevel(ack)!), Array(body.utf8), to: i)
    }

    /// Posts an event with an acknowledgement level. Returns nil if the response is still pending.
    mutating func write(
        _ i: Int, as request: UInt64 = 7, _ ack: String, after clock: CompactVector? = nil, _ body: String = anyEvent
    ) -> TestResponse? {
        write(i, as: request, .post("/api/events"), ack, after: clock, body)
    }

    /// A full mesh of `count` nodes.
    static func linked(_ count: Int, durable: Set<Int> = []) -> NodeWorld {
        var world = NodeWorld(clocksAheadMs: Array(repeating: 0, count: count), durable: durable)
        for a in 0..<count { for b in 0..<a { world.link(b, a) } }
        return world
    }

    /// The sequence number of the last entry in the node's own log.
    func written(_ i: Int) -> UInt64 {
        nodes[i].engine.kernel.cluster.log.head(of: nodes[i].engine.kernel.cluster.log.me)
    }
}

extension CompactVector {
    var text: String {
        var out: [UInt8] = []
        encode(into: &out)
        return String(decoding: out, as: UTF8.self)
    }
}
