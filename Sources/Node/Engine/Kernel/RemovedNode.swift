import CRDT
import Gossip
import JSON

/// A node that an operator has removed. It has another id in each tenant, so tenants find it by name and address.
package struct RemovedNode: Equatable, Sendable {
    package let name: String
    package let address: Address
    /// Whether the node was still on the roster when it was removed. If not, a member on the roster with the same name
    /// and address is its replacement, and must not be removed.
    let wasOnRoster: Bool
    /// Whether the removal had no majority in the cluster.
    let isForced: Bool
}
