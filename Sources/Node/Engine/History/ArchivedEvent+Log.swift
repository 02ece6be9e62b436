import CRDT
import Gossip
import JSON

extension ArchivedEvent {
    /// A copy of a held event.
    init?(at position: Int, in kernel: borrowing Kernel) {
        let (json, stamp) = (kernel.readEvent(at: position) { $0.array }, kernel.cluster.log.stamp(at: position))
        guard let view = EventView(json.span.bytes) else { return nil }
        self.init(
            kernel.entryName(at: position), time: stamp.time, wallMs: kernel.wallMs(of: stamp),
            isCanonical: kernel.index.isCanonical(position),
            copies: kernel.copies(of: position).map { kernel.entryName(at: $0) },
            writer: kernel.cluster.log.writer(at: position), json: json, view: view)
    }
}
