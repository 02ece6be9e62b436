import Engine
import JSON
import ServiceKit

extension Response {
    /// Nil if this node may create a task or an execution now. Otherwise the handler must return this response, and runs
    /// again later. `id` is nil unless the client has chosen it.
    static func waitToCreate(_ kind: DocumentKind, id: Name?, concurrencyKey: Name?, _ tx: inout Transaction)
        throws(NodeError) -> Self?
    {
        guard id != nil || concurrencyKey != nil, !tx.cluster.isOnlyMember else { return nil }
        try tx.checkMemory()
        // Its `Permit` must follow those of all work that was accepted before, at any node and whatever the clocks say.
        if concurrencyKey != nil, let wait = catchUp(&tx) { return wait }
        guard let id else { return nil }
        return try IDReservations.wait(toCreate: id, of: kind, &tx)
    }
}
