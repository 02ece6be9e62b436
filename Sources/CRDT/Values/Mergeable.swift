/// A state-based conflict-free replicated data type (CRDT).
///
/// ``merge(_:)`` must be commutative, associative and idempotent, which makes the type a join-semilattice. Replicas
/// that have received the same writes then have equal values, regardless of order and duplication. See Shapiro et al.,
/// "Conflict-Free Replicated Data Types" (SSS 2011).
public protocol Mergeable: Equatable {
    /// Replaces this value with the join of itself and `other`, and returns whether it changed.
    @discardableResult mutating func merge(_ other: borrowing Self) -> Bool
}
