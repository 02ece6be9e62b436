import CRDT
import Gossip
import JSON

/// A condition that a parked request waits for.
package enum WaitKey: Hashable, Sendable {
    /// Any write to a document.
    case document(DocumentKind, Name)
    /// A bus event with this `correlation_id`.
    case correlation(Name)
    /// A condition that a service announces with `Transaction.wake`, such as `.condition("mail", agent)`.
    case condition(String, Name)
}
