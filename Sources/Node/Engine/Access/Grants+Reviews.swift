import CRDT
import Gossip
import JSON

extension Grants {
    /// Whether the caller may act as one of these agents, which are given as canonical text.
    package func allowsActing(asAnyOf agents: [[UInt8]]) -> Bool {
        agents.contains { allows(.act, .agent, $0.span.bytes) }
    }
}
