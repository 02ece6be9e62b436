import CRDT
import Gossip
import JSON

extension EventView {
    /// Whether two copies have the same content, ignoring the fields that the accepting nodes added.
    static func haveSameContent(_ a: RawSpan, _ b: RawSpan) -> Bool {
        guard let left = EventView(a), let right = EventView(b) else { return false }
        let same = a.extracting(left.content).withUnsafeBytes { mine in
            b.extracting(right.content).withUnsafeBytes { mine.elementsEqual($0) }
        }
        if same { return true }
        // Skip parsing if the sizes differ too much for the events to be equal: JSON escapes make a text at most six
        // times as long. This keeps a small request from making the node parse a large event.
        let sizes = (left.content.count, right.content.count)
        guard max(sizes.0, sizes.1) <= 8 * min(sizes.0, sizes.1) else { return false }
        // The bytes differ, but the client may only have reordered fields or formatted a number differently.
        func said(_ bytes: RawSpan) -> JSONValue? {
            guard case .object(let members)? = try? JSONValue(bytes) else { return nil }
            let ours = [
                "timestamp", "origin", "replica", "seq", "stamp", "signals", "alpha", "ranking_clock", "traceparent",
            ]
            return .object(members.filter { !ours.contains($0.key) })
        }
        guard let mine = said(a), let theirs = said(b) else { return false }
        return mine.means(theirs)
    }

    /// Counts and logs a conflict if two copies of one id differ.
    static func reportIfDifferent(
        _ position: Int, _ sibling: Int, _ id: UUID, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) {
        guard kernel.cluster.log.holds(sibling) else { return }
        let same = kernel.readEvent(at: position) { a in
            kernel.readEvent(at: sibling) { b in EventView.haveSameContent(a, b) }
        }
        guard !same else { return }
        kernel.counters.conflicts += 1
        reaction.effects.append(
            .log(
                .warning,
                "event \(id.text) was accepted twice with different contents; the copy with the lower stamp wins"))
    }
}
