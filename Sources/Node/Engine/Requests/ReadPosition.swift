import CRDT
import Gossip
import JSON

/// This node's version vector and its encoded form, cached until the log changes.
package struct ReadPosition: Sendable {
    private var hash: UInt64?
    private(set) var vector = VersionVector()
    private(set) var text: [UInt8] = []

    /// This node's version vector, encoded as a causal token.
    mutating func currentText(_ kernel: inout Kernel) -> [UInt8] {
        refresh(&kernel)
        return text
    }

    /// The part of a token that this node has not applied. The token may name logs that were retired since.
    func unread(of token: CompactVector, _ kernel: borrowing Kernel) -> CompactVector {
        let missing = token.missing(from: vector)
        return missing.isEmpty ? missing : missing.missing(from: kernel.cluster.log.everKnown)
    }

    /// Updates the cached version vector in `reading` if the log has changed.
    mutating func refresh(_ kernel: inout Kernel) {
        let hash = kernel.cluster.log.digest
        guard self.hash != hash else { return }
        self.hash = hash
        vector = kernel.cluster.log.vector
        var compact = CompactVector(vector)
        if compact.isTooLong {
            // The token is too long, so some logs must be omitted. Keep those of live members first, because they can
            // still grow.
            let present = vector.entries.map(\.replica).filter { kernel.isPresent(kernel.cluster.log.node(of: $0)) }
            kernel.counters.clockShortened += compact.shorten { entry in present.contains { entry.matches($0) } }
        }
        text.removeAll(keepingCapacity: true)
        compact.encode(into: &text)
    }
}
